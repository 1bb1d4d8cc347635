# `make docs` copies docs/ and the files that it links to into build/manual, so that links work as in a checkout.
site_name: ezthrottle-provider
docs_dir: build/manual
site_dir: build/site
strict: true
use_directory_urls: false # <picture> elements keep their relative paths

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

not_in_nav: |
  /loadtests/RESULTS.md
  /examples/*/*.md

plugins: [search]
markdown_extensions: [pymdownx.superfences, toc: { permalink: true }]
theme:
  name: material
  font: false # no request to another host
  features: [content.code.copy, navigation.sections, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

nav:
  - Overview: README.md
  - Contents: docs/README.md
  - Get started:
      - docs/tutorial.md
      - docs/how-it-works.md
      - Migrating: docs/migrating.md
  - Set it up:
      - docs/frameworks.md
      - docs/customers.md
      - docs/limits.md
      - docs/quotas.md
      - docs/invoices.md
      - docs/testing.md
  - Run it:
      - docs/deploy.md
      - docs/operate.md
      - docs/known-limits.md
      - For your customers: docs/client-guide.md
      - The gateway: docs/gateway.md
  - Call other APIs:
      - docs/outbound/calls.md
      - docs/outbound/jobs.md
      - docs/outbound/webhooks.md
      - docs/outbound/workflows.md
  - Reference:
      - docs/reference/python.md
      - docs/reference/config.md
      - docs/reference/messages.md
      - docs/reference/cli.md
      - docs/reference/http.md
      - docs/reference/metrics.md
      - docs/reference/redis.md
  - Project:
      - docs/benchmarks.md
      - Running benchmarks: loadtests/README.md
      - examples/README.md
      - CHANGELOG.md
      - CONTRIBUTING.md
      - ARCHITECTURE.md
      - SECURITY.md
