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

not_in_nav: /loadtests/RESULTS.md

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
  - docs/glossary.md
  - "Inbound: protect your API":
      - docs/provider-guide.md
      - docs/how-it-works.md
      - docs/checklist.md
      - Set it up:
          - docs/frameworks.md
          - docs/customers.md
          - docs/rest-framework.md
          - docs/pgbouncer.md
          - Migrating: docs/migrating.md
      - Share the capacity:
          - docs/app-pools.md
          - docs/limits.md
          - docs/quotas.md
          - docs/logins.md
      - Run it:
          - docs/production.md
          - docs/rollout.md
          - docs/monitoring.md
          - Runbook: docs/runbook.md
          - Slow or rejected: docs/why-slow.md
          - docs/troubleshooting.md
          - docs/testing.md
          - Load testing: docs/load-testing.md
          - For your customers: docs/client-guide.md
      - Edge cases: docs/edge-cases.md
  - "Outbound: call other APIs":
      - docs/outbound/client-mode.md
      - docs/outbound/sdks.md
      - docs/outbound/rate-limits.md
      - Edge cases: docs/outbound/edge-cases.md
  - Jobs, webhooks and workflows:
      - docs/outbound/jobs.md
      - docs/outbound/webhooks.md
      - docs/outbound/workflows.md
      - docs/outbound/operations.md
      - Job server: docs/outbound/job-server.md
  - The gateway:
      - Gateway: docs/gateway.md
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
