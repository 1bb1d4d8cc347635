# Everything a newcomer needs, from a plain python3 (3.15 or newer), without root. `make help` lists it.
# Written for GNU make 3.81 as well, which is what macOS ships.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
ARGS ?=
BY_FILE := --numprocesses auto --dist loadfile --no-loadscope-reorder
VERSIONS := tests/packaging/test_versions.py
MANUAL := *.md docs examples loadtests/*.md loadtests/bench_*.py loadtests/chaos_*.py loadtests/noisy_neighbour.py ezthrottle_provider/outbound/rules/ratelimit/apis.toml

# The tests start hundreds of processes, and each would compile all that it imports anew.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo fleet test test-system test-extended versions lint format docs bench chaos soak soak-inbound soak-jobs loadtest clean

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo '  ARGS="..." is handed on, e.g.  make test ARGS="-k fairness -x"   make demo ARGS="--serve"'
	@echo '  PYTHON=... names another interpreter, e.g.  make test PYTHON=python3.15'

demo: $(VENV)/.demo ## a noisy neighbour being contained, live in your terminal (at most a minute)
	@$(BIN)/ezthrottle demo $(ARGS)

fleet: $(VENV)/.fleet ## examples/fleet: three servers with PostgreSQL and Redis, flooded without and with the middleware (90 seconds)
	@exec $(BIN)/python examples/fleet/run.py $(ARGS)

test: $(VENV)/.test ## the quick tests, with real servers, Redis and pools (about two minutes on two cores)
	@$(BIN)/python -m pytest --stage quick $(BY_FILE) $(ARGS)

test-system: $(VENV)/.dev ## the tests that start processes or simulate services (about 25 minutes on two cores)
	@$(BIN)/python -m pytest --stage system $(BY_FILE) $(ARGS)

test-extended: $(VENV)/.dev ## the tests that run long, start many servers or measure time (an hour and a half)
	@echo "==> Running what runs long, on all cores"
	@$(BIN)/python -m pytest -m "extended and not timed" --timeout 1200 --override-ini faulthandler_timeout=1300 \
	     --numprocesses $$((3 * $$(getconf _NPROCESSORS_ONLN))) --dist load --maxschedchunk 1 \
	     $(addprefix --ignore ,$(VERSIONS)) $(ARGS); all=$$?; \
	 echo "==> Running what measures time, one by one"; \
	 $(BIN)/python -m pytest -m timed $(ARGS); one=$$?; \
	 case "$$all $$one" in "0 0"|"0 5"|"5 0") ;; *) exit 1 ;; esac # 5: ARGS selected none of these

versions: $(VENV)/.dev ## the wheel with the lowest versions of its dependencies (needs PyPI)
	@$(BIN)/python -m pytest $(VERSIONS) --timeout 1200 --override-ini faulthandler_timeout=1300 \
	     --numprocesses auto --dist load --maxschedchunk 1 $(ARGS)

lint: $(VENV)/.lint ## style, formatting and strict types
	@echo "==> ruff check" && $(BIN)/ruff check .
	@echo "==> ruff format --check" && $(BIN)/ruff format --check .
	@echo "==> mypy --strict" && $(BIN)/mypy --strict
	@echo "==> the types of the manual's code" && $(BIN)/python -m pytest --quiet tests/docs/test_types.py

format: $(VENV)/.lint ## format the code, and fix what ruff can
	@$(BIN)/ruff format . && $(BIN)/ruff check --fix .

docs: $(VENV)/.docs ## the manual as a site with search, in build/site
	@rm -rf build/manual && mkdir -p build/manual
	@tar -cf - --exclude __pycache__ --exclude '*.db*' $(MANUAL) | tar -xf - -C build/manual
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build && echo "==> View it: $(BIN)/mkdocs serve"

bench: $(VENV)/.dev ## all benchmarks (several hours); continues a stopped run, and writes loadtests/RESULTS.md
	@$(BIN)/python -m loadtests.run_all bench $(ARGS)

chaos: $(VENV)/.dev ## all fault runs (20 minutes); likewise
	@$(BIN)/python -m loadtests.run_all chaos $(ARGS)

soak: soak-inbound soak-jobs ## the next two (55 minutes)

soak-inbound: $(VENV)/.dev ## floods and changing customers (35 minutes); memory, threads and open files must stay flat
	@$(BIN)/python -m loadtests.soak_inbound $(ARGS)

soak-jobs: $(VENV)/.dev ## 1,000 kills and 200 full disks of the outbound engine (20 minutes); no job may be lost
	@$(BIN)/python -m loadtests.chaos_jobs --kills 1000 --disk-faults 200 $(ARGS)

loadtest: $(VENV)/.loadtest ## locust: a flood beside quiet customers on Starlette, Django and Flask (5 minutes); reports in build/
	@$(BIN)/python -m loadtests.run_locust $(ARGS)

clean: ## remove the environment and everything that was built
	@rm -rf $(VENV) build dist .hypothesis .mypy_cache .pytest_cache .ruff_cache
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

# The stamps are rewritten when pyproject.toml changes. An extra also writes the stamps of those that it includes.
$(VENV)/.demo: pyproject.toml
	$(call install,demo,the demo (some seconds))
	@touch $@

$(VENV)/.docs: pyproject.toml
	$(call install,docs,MkDocs (some seconds))
	@touch $@

$(VENV)/.fleet: pyproject.toml
	$(call install,fleet,what the example needs (once: about 160 MB))
	@touch $@

$(VENV)/.loadtest: pyproject.toml
	$(call install,loadtest,Locust and the apps that it floods (once: about 170 MB))
	@touch $@

$(VENV)/.test: pyproject.toml
	$(call install,test,what the quick tests need (once: about 350 MB and one to two minutes))
	@touch $@ $(VENV)/.demo

$(VENV)/.lint: pyproject.toml
	$(call install,lint,the linters and what they check (once: about 750 MB and two to three minutes))
	@touch $@ $(VENV)/.test $(VENV)/.demo

$(VENV)/.dev: pyproject.toml
	$(call install,dev,everything that the tests and tools need (once: about 1.7 GB and five to seven minutes))
	@touch $@ $(VENV)/.lint $(VENV)/.test $(VENV)/.demo $(VENV)/.fleet $(VENV)/.loadtest

define install
	@command -v "$(PYTHON)" >/dev/null || \
	    { echo "There is no '$(PYTHON)' here. Python 3.15 or newer is needed: make $(or $(MAKECMDGOALS),test) PYTHON=/path/to/python3" >&2; exit 1; }
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 15))' || \
	    { echo "$$("$(PYTHON)" --version 2>&1) is too old: 3.15 or newer is needed. If there is one under another name: make $(or $(MAKECMDGOALS),test) PYTHON=python3.15" >&2; exit 1; }
	@echo "==> Making $(VENV) with $$("$(PYTHON)" --version)"
	@"$(PYTHON)" -m venv $(VENV) || \
	    { echo "Python's venv module does not work here (on Debian and Ubuntu it is the package python3-venv)." >&2; exit 1; }
	@echo "==> Installing $(2)"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[$(1)]'
endef
