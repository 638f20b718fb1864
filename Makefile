# Commands for working on dsm; `make help` lists them.
#
# Everything is installed into .venv.  Stamp files there record which steps are done, so a failed setup
# continues where it stopped, and after the first setup no command needs the network.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
SIZE ?= 2048
SEEDS ?= 0:10000
MODEL ?= sequential
JOBS ?= $(shell nproc)
CHAOS_SEED ?=
CHAOS_EVENTS ?= 500
HISTORY_SEED ?=
HISTORY_RUNS ?= 10
BUSY_SECONDS ?= 600
BUSY_ARGS ?=
SOAK_MINUTES ?= 30
SOAK_ARGS ?=
FUZZ_SECONDS ?= 60
PYTEST_ARGS ?=
BENCH_ARGS ?= basic
REVISION ?= HEAD
MACHINE ?= arm64
VERSIONS ?= 3.15 3.14

SHIM_SOURCES := $(shell find dsm/_native -name '*.[ch]' ! -name _shim.c -o -name build_shim.py 2>/dev/null)
LINTED := dsm tests examples setup.py
# Tests of code that depends on details of the interpreter: exceptions, signals, forks and shutdown.
VERSION_SENSITIVE := $(patsubst %,tests/worker/runtime/test_%.py,errors discarded discarded_interrupts fork handlers other_threads) \
	tests/worker/compat tests/whole/test_temporaries.py tests/cluster/processes/test_exit.py tests/cli/test_internals.py tests/cluster/collectives/test_tasks.py \
	$(patsubst %,tests/starter/test_%.py,captures failures state caches process)
MEMORY_TESTS := tests/large/test_cgroup.py tests/machines/test_overcommit.py tests/system/test_capacity.py tests/system/spill \
	tests/cluster/arrays/test_memory_settings.py

# Variables of the caller must not change what the interpreter in .venv imports.
unexport PYTHONPATH PYTHONHOME VIRTUAL_ENV
export PIP_DISABLE_PIP_VERSION_CHECK := 1

# Create .venv again if the clone was moved, or if its interpreter was replaced or removed.
IDENTITY := $(CURDIR) $(PYTHON)
ifneq ($(wildcard $(VENV)/.identity),)
ifneq ($(IDENTITY),$(file < $(VENV)/.identity))
STALE := stale
endif
ifeq ($(wildcard $(BIN)/python),)
STALE := stale
endif
endif

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help setup demo test unprivileged slow docs newer versions libraries engines matrix lint scale simulate chaos soak busy old-kernel histories large nfs arm cgroup2 rdma wheel dashboard sanitize fuzz bench compare clean stale

help:  ## list these commands
	@sed -n 's/^\([a-z0-9-]*\):.*## \(.*\)/  make \1\t\2/p' Makefile | expand -t 18
	@echo "Variables: PYTHON=$(PYTHON) SIZE=$(SIZE) MODEL=$(MODEL) SEEDS=$(SEEDS) JOBS=$(JOBS) FUZZ_SECONDS=$(FUZZ_SECONDS) CHAOS_SEED= CHAOS_EVENTS=$(CHAOS_EVENTS) PYTEST_ARGS= BENCH_ARGS=$(BENCH_ARGS)"

$(VENV)/.identity: $(STALE)
	$(if $(lacking),$(error $(lacking)))
	@echo "creating $(VENV) ..."
	@rm -rf $(VENV)
	@$(PYTHON) -m venv $(VENV)
	@printf '%s' '$(IDENTITY)' > $@

# What the system lacks.  Make evaluates this only while it creates .venv or builds.
lacking = $(shell sh .ci/prerequisites.sh '$(PYTHON)')

# An editable install also builds the shim, in place.  The demo needs only this step.
$(VENV)/.packages: $(VENV)/.identity pyproject.toml setup.py
	$(if $(lacking),$(error $(lacking)))
	@echo "building dsm and installing it into $(VENV) ..."
	@$(BIN)/python -m pip install -qq setuptools cffi wheel
	@$(BIN)/python -m pip install -qq --no-build-isolation --editable . matplotlib
	@touch $@ $(VENV)/.fresh

$(VENV)/.shim: $(VENV)/.packages $(SHIM_SOURCES)
	$(if $(lacking),$(error $(lacking)))
	@rm $(VENV)/.fresh 2>/dev/null || { echo "building the shim ..."; $(BIN)/python setup.py --quiet build_ext --inplace --force; }
	@touch $@

# pip reads the extras from the installed dsm, so it does not build the shim again.
$(VENV)/.tools: $(VENV)/.packages
	@echo "installing the tools into $(VENV) (the first time this takes a minute or two) ..."
	@$(BIN)/python -m pip show -q dsm && $(BIN)/python -m pip install -qq 'dsm[dev]'
	@touch $@

# An editable install has no bytecode.  With PYTHONDONTWRITEBYTECODE, every manager would compile its modules again.
setup: $(VENV)/.shim $(VENV)/.tools  ## create .venv, install dsm and its tools there, and build the shim
	@$(BIN)/python -m compileall -q dsm

demo: $(VENV)/.shim  ## smooth a terrain on two nodes with four workers, and write terrain.png
	@$(BIN)/python -m compileall -q dsm
	@$(BIN)/dsm run -n 4 --nodes 2 examples/terrain.py --check --size $(SIZE)

# Many tests wait for timeouts, so two more processes keep the processors busy.
PARALLEL_PYTEST = $(BIN)/python -m pytest -n $$(($(JOBS) + 2)) --dist worksteal

test: setup  ## run the quick tests, or some of them: PYTEST_ARGS="-k name"
	@$(PARALLEL_PYTEST) -m 'not slow' $(PYTEST_ARGS)

unprivileged: setup  ## run the quick tests as an ordinary user, even if you are root
	@.ci/as-user $(PARALLEL_PYTEST) -m 'not slow' $(PYTEST_ARGS)

slow: setup  ## run the tests that `make test` leaves out
	@$(PARALLEL_PYTEST) -m slow $(PYTEST_ARGS)

docs: setup  ## build the manual as a website in site/
	@$(BIN)/mkdocs build --strict

newer: setup  ## run the tests that depend on the interpreter with the newest Python
	@.ci/with-python $(firstword $(VERSIONS)) test -q $(VERSION_SENSITIVE) $(PYTEST_ARGS)

versions: setup  ## run the test suite with every version of Python: VERSIONS=3.15
	@failed=; for version in $(VERSIONS); do \
		.ci/with-python $$version 'test examples bench dashboard' $(PYTEST_ARGS) || failed="$$failed $$version"; \
	done; [ -z "$$failed" ] || { echo "failed with Python$$failed"; exit 1; }

libraries: setup $(VENV)/.libraries  ## test dsm with PyTorch, Ray, Dask and others (installs several GB)
	@DSM_TEST_LIBRARIES=1 $(BIN)/python -m pytest tests/libraries $(PYTEST_ARGS)

$(VENV)/.libraries: $(VENV)/.shim
	@$(BIN)/python -m pip install -qq --no-build-isolation --editable '.[libraries]'
	@touch $@

engines: setup $(VENV)/.engines  ## test jobs of Slurm, MPI and other engines on simulated hosts (needs root)
	@DSM_TEST_ENGINES=1 $(BIN)/python -m pytest tests/engines tests/docs/test_readme.py $(PYTEST_ARGS)

# MPICH gets its own prefix, because its programs have the same names as Open MPI's.
# pip reads the extras from the installed dsm, so it does not rebuild the shim while tests are using it.
$(VENV)/.engines: $(VENV)/.tools
	@$(BIN)/python -m pip install -qq --prefix $(VENV)/mpich mpich
	@$(BIN)/python -m pip show -q dsm && $(BIN)/python -m pip install -qq --no-compile 'dsm[dask,ray,mpi]'
	@touch $@

matrix: setup  ## run the quick and slow tests with all seeds, generated inputs and combinations of options
	@DSM_TEST_MATRIX=1 $(BIN)/python -m pytest -n auto --dist worksteal $(PYTEST_ARGS)

lint: setup  ## check the style, the format, the types and the layers of the code
	@$(BIN)/ruff check $(LINTED)
	@$(BIN)/ruff format --check --quiet $(LINTED)
	@$(BIN)/mypy
	@report=$$($(BIN)/lint-imports --no-cache) || { echo "$$report"; exit 1; }

scale: setup  ## measure 1,000 simulated nodes, and test 70 real ones
	@PYTHONPATH=tests $(BIN)/python -m helpers.scale
	@DSM_TEST_LARGE=1 $(BIN)/python -m pytest -s --timeout 660 -o faulthandler_timeout=720 tests/simulator/test_sparse_joining.py tests/cluster/peers/test_sparse.py $(PYTEST_ARGS)

simulate: setup  ## simulate many clusters: MODEL=release SEEDS=0:100 JOBS=2
	@PYTHONPATH=tests $(BIN)/python -m simulator --model $(MODEL) --seeds $(SEEDS) --jobs $(JOBS)

chaos: setup  ## kill, stop and disconnect parts of real jobs at random: CHAOS_EVENTS=50 CHAOS_SEED=7
	@PYTHONPATH=tests $(BIN)/python -m chaos --events $(CHAOS_EVENTS) $(if $(CHAOS_SEED),--seed $(CHAOS_SEED))
	@PYTHONPATH=tests $(BIN)/python -m survival --events $(CHAOS_EVENTS) $(if $(CHAOS_SEED),--seed $(CHAOS_SEED))

soak: setup  ## run a mixed job, and fail if any process grows: SOAK_MINUTES=30 SOAK_ARGS="--replicas 1"
	@PYTHONPATH=tests $(BIN)/python -m soak --minutes $(SOAK_MINUTES) $(SOAK_ARGS)

busy: setup  ## run a job with replicas beside 8 CPU-bound processes: BUSY_SECONDS=600 BUSY_ARGS=--tls
	@PYTHONPATH=tests $(BIN)/python -m survival.busy --seconds $(BUSY_SECONDS) $(BUSY_ARGS)

old-kernel: setup  ## run the process, failure and launcher tests with only the system calls of Linux 4.18
	@$(BIN)/python -P tests/helpers/old_kernel.py $(PARALLEL_PYTEST) tests/cluster/processes tests/cluster/failures \
		tests/launch tests/engines tests/testing $(PYTEST_ARGS)

histories: setup  ## check pages and transactions while processes are killed: HISTORY_RUNS=3 HISTORY_SEED=7
	@PYTHONPATH=tests $(BIN)/python -m histories --runs $(HISTORY_RUNS) $(if $(HISTORY_SEED),--seed $(HISTORY_SEED))

large: setup  ## run jobs that are larger than their cgroup (needs 2 GB of memory and 3 GB of disk space)
	@DSM_TEST_LARGE=1 $(BIN)/python -m pytest tests/large tests/cluster/arrays/test_packed.py --timeout 660 -o faulthandler_timeout=720 tests/system/spill $(PYTEST_ARGS)

nfs: setup  ## save files and checkpoints on NFS 3 and 4.2 with two clients (needs qemu)
	@tests/nfs/run.sh

arm: setup  ## run the demo and tests on aarch64, for hours (needs qemu): MACHINE=arm64-16k RESUME=1 TESTS=tests/native
	@$(if $(RESUME)$(TESTS),,tests/machines/vm.sh $(MACHINE) python3 -m dsm run -n 4 --nodes 2 examples/terrain.py --check --size 512)
	@tests/machines/pytest.sh $(MACHINE) $(or $(TESTS),tests/native tests/cluster) $(PYTEST_ARGS)

cgroup2: setup  ## run the memory tests with cgroup v2, and with strict overcommit (needs qemu)
	@tests/machines/pytest.sh amd64 $(or $(TESTS),$(MEMORY_TESTS)) $(PYTEST_ARGS)

rdma: setup  ## read and write registered pools with real verbs over Soft-RoCE (needs qemu)
	@tests/machines/pytest.sh amd64 tests/machines/test_rdma.py $(PYTEST_ARGS)

wheel: setup  ## build a manylinux wheel in dist/, and try it with glibc 2.28 and no compiler (needs micromamba)
	@tests/packaging/wheel.sh

dashboard: setup  ## test the dashboard in Chromium, with 10 nodes and 10 million pages
	@DASHBOARD_LARGE=1 $(BIN)/python -m pytest -s tests/dashboard/test_browser.py $(PYTEST_ARGS)

sanitize: setup  ## run the C code under ASan and UBSan, with damaged messages: SEEDS=0:1000
	@PYTHONPATH=tests $(BIN)/python -m sanitizers $(SEEDS)

fuzz: setup $(VENV)/.fuzzer  ## fuzz every decoder of messages: FUZZ_SECONDS=60
	@FUZZ_SECONDS=$(FUZZ_SECONDS) $(BIN)/python tests/fuzz/run.py

$(VENV)/.fuzzer: $(VENV)/.shim
	@$(BIN)/python -m pip install -qq --no-build-isolation --editable '.[fuzz]'
	@touch $@

bench: setup  ## run the benchmarks: BENCH_ARGS="fault lock --json rows.json"
	@$(BIN)/dsm bench $(BENCH_ARGS)

compare: setup  ## compare benchmarks with those of another commit: REVISION=HEAD~3 BENCH_ARGS="fault lock"
	@PYTHONPATH=tests $(BIN)/python -m helpers.side_by_side $(REVISION) $(BENCH_ARGS)

clean:  ## remove everything that these commands have created
	@rm -rf $(VENV) build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis terrain.png gene_pool.png waves.png anomalies.zarr
	@rm -f dsm/_native/*.so dsm/_native/*.o dsm/_native/_shim.c
	@find dsm tests examples -name __pycache__ -type d -prune -exec rm -rf {} +
