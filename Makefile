# Everything runs in .venv/ of this checkout and needs only Python 3.11+, a C++20 compiler,
# OpenSSL's headers and make.
# Set-up is remembered in stamp files named after a hash of what they depend on, so that a second
# call does no set-up again, whatever git did to the files' times.

SHELL := /bin/bash
.DEFAULT_GOAL := help

VENV := .venv
BIN := $(VENV)/bin
STAMPS := $(VENV)/.stamps
# nproc would take OMP_NUM_THREADS, which tests set to 1, for the number of cores.
JOBS ?= $(shell env -u OMP_NUM_THREADS nproc)
# A CPU build on most package mirrors. To train on accelerators: make install TORCH=torch==...
TORCH ?= torch==2.13.0
# Warnings fail the native build; `make test-native WERROR=OFF` for compilers not tried yet.
WERROR ?= ON
# Python tests at a time: they wait more than they compute. TEST_JOBS=0: one after another.
TEST_JOBS ?= 4
PYTEST_ARGS ?=
CTEST_ARGS ?=
comma := ,

export CMAKE_BUILD_PARALLEL_LEVEL := $(JOBS)
PIP := $(BIN)/python -m pip --disable-pip-version-check -qq
CMAKE := $(BIN)/cmake
CTEST := $(abspath $(BIN))/ctest --output-on-failure --no-tests=error -j $(JOBS)

# Hashes the names and contents of the files.
hash = $(shell { printf '%s\n' $(1) '$(TORCH)'; cat $(1); } 2>/dev/null | sha256sum | cut -c1-16)
core_sources := $(sort $(shell find csrc -type f 2>/dev/null))
packages := $(wildcard runtime/*/__init__.py launcher/*/__init__.py)

deps_stamp := $(STAMPS)/dependencies-$(call hash,pyproject.toml)
build_stamp := $(STAMPS)/build-tools
dev_stamp := $(STAMPS)/dev-$(call hash,pyproject.toml)
base_stamp := $(STAMPS)/base-$(call hash,pyproject.toml)
core_stamp := $(STAMPS)/package-$(shell { printf '%s\n' $(packages); } | sha256sum | cut -c1-8)-$(call hash,pyproject.toml CMakeLists.txt $(core_sources))
# The demo needs only the core, `make test` also the tools, and the rest also other libraries.
package_stamp := $(core_stamp) $(deps_stamp)

.PHONY: help help-all install wheel clean demo docs site proto lint gtest openssl programs \
    bench bench-peers bench-elastic accelerator-report overheads papers wan month soak simulate study fuzz \
    test test-quick test-native test-python test-tools test-integration test-full test-gpu \
    test-sanitize test-asan test-tsan test-arm test-slurm test-systemd test-image \
    compile-tools compile-native compile-asan compile-tsan

FIRST := demo test test-quick lint test-native test-integration install docs site proto
targets = grep -hE '^$(1):.*\#\# ' $(MAKEFILE_LIST) | sed -E 's/:.*\#\# /\t/' | expand -t 20

help:
	@$(foreach name,$(FIRST),$(call targets,$(name));)
	@echo; echo "make help-all also lists the longer tests, the benchmarks and the studies."

help-all:
	@$(call targets,[a-z-]+)

# ---- set-up --------------------------------------------------------------------------------------

install: $(package_stamp)  ## set up .venv with the package, the tools and the libraries of all tests

# A distribution's Python goes first if it can build the core. It is compiled with a profile, which
# pyenv leaves out by default.
system_python = $(shell /usr/bin/python3.11 -c 'import ensurepip' 2>/dev/null && \
    [ -e /usr/include/python3.11/Python.h ] && echo /usr/bin/python3.11)

$(BIN)/python:
	@set -e; for candidate in "$(PYTHON)" "$(system_python)" python3.11 python3 python3.13 python3.12; do \
	    if [ -n "$$candidate" ] && "$$candidate" -c \
	        'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then \
	        python=$$candidate; break; fi; done; \
	if [ -z "$${python:-}" ]; then \
	    echo "error: atoll needs Python 3.11 or newer; name one with: make PYTHON=/path/to/python" >&2; \
	    exit 1; fi; \
	echo "==> creating $(VENV) with $$($$python --version)"; \
	$$python -m venv $(VENV) || { rm -rf $(VENV); \
	    echo "error: '$$python -m venv' failed; on Debian: apt-get install python3-venv" >&2; exit 1; }

$(build_stamp): | $(BIN)/python
	@mkdir -p $(STAMPS)
	@$(PIP) install 'cmake>=3.24' ninja
	@touch $@

# torch comes first and by itself, so that no later requirement picks another build of it.
$(base_stamp): | $(build_stamp)
	@$(BIN)/python -c 'import torch' 2>/dev/null || { \
	    echo "==> installing $(TORCH)"; $(PIP) install '$(TORCH)'; }
	@echo "==> installing dependencies and build tools"
	@$(BIN)/python -c "$$LIST_REQUIREMENTS" demo > $(STAMPS)/requirements.txt
	@$(PIP) install -r $(STAMPS)/requirements.txt
	@rm -f $(STAMPS)/base-* && touch $@

# Tests import few of these files, and compile them then.
$(dev_stamp): $(base_stamp)
	@echo "==> installing the tools of the tests"
	@$(BIN)/python -c "$$LIST_REQUIREMENTS" dev > $(STAMPS)/requirements.txt
	@$(PIP) install --no-compile -r $(STAMPS)/requirements.txt
	@rm -f $(STAMPS)/dev-* && touch $@

$(deps_stamp): $(dev_stamp)
	@echo "==> installing the libraries that atoll is tested with"
	@$(BIN)/python -c "$$LIST_REQUIREMENTS" test > $(STAMPS)/requirements.txt
	@$(PIP) install --no-compile -r $(STAMPS)/requirements.txt
	@rm -f $(STAMPS)/dependencies-* && touch $@

define LIST_REQUIREMENTS
import sys, tomllib
data = tomllib.load(open("pyproject.toml", "rb"))
extras = data["project"]["optional-dependencies"]
wanted = data["build-system"]["requires"] + data["project"]["dependencies"]
for need in extras[sys.argv[1]]:
    wanted += extras["dev"] if need == "atoll[dev]" else [need]
print(*wanted, sep="\n")
endef
export LIST_REQUIREMENTS

$(core_stamp): $(base_stamp) | openssl
	@echo "==> building and installing atoll (editable)"
	@$(PIP) install --no-deps --no-build-isolation --editable . \
	    --config-settings 'cmake.define.ATOLL_BUILT_CORE=$(BUILT_CORE)'
	@rm -f $(STAMPS)/package-* && touch $@

# auditwheel puts OpenSSL into the wheel, and names the oldest glibc that it runs on.
wheel: | openssl  ## dist/: a portable wheel and its dependencies but torch (PYTHON=python3.12)
	@$(or $(PYTHON),python3) -m venv --clear build-wheel/env
	@$(WHEEL_PIP) install auditwheel patchelf
	@echo "==> building the wheel"
	@$(WHEEL_PIP) wheel --no-deps --config-settings build-dir=build-wheel/cmake -w build-wheel/env/raw .
	@PATH="$$PWD/build-wheel/env/bin:$$PATH" auditwheel repair -w dist build-wheel/env/raw/*.whl
	@build-wheel/env/bin/python -c "$$LIST_DEPENDENCIES" > build-wheel/requirements.txt
	@$(WHEEL_PIP) download --only-binary :all: -d dist/dependencies -r build-wheel/requirements.txt

WHEEL_PIP := build-wheel/env/bin/python -m pip --disable-pip-version-check -qq
define LIST_DEPENDENCIES
import tomllib
needs = tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"]
print("pip", *(need for need in needs if not need.startswith("torch")), sep="\n")
endef
export LIST_DEPENDENCIES

# Tests that run side by side install programs too, and apt-get does not wait for another.
APT := flock $(abspath Makefile) apt-get
# $(call apt_install,packages) fails without root or apt-get. RUNLEVEL=1 keeps servers from starting.
apt_install = { [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null && echo "==> installing $(1)" && \
    $(APT) update -qq && DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 \
    $(APT) install -y -qq --no-install-recommends $(1) >/dev/null; }
has_header = $(CXX) -include $(1) -E -x c++ /dev/null >/dev/null 2>&1
# $(call want,program:package ...) installs those that are missing. If it cannot, it only warns,
# because their tests are then skipped. With REQUIRE_TOOLS=1 it fails.
want = missing=$$(for one in $(1); do PATH="$$PATH:/usr/sbin" command -v $${one%:*} >/dev/null || \
        echo $${one\#*:} | tr , ' '; done | xargs); \
    [ -z "$$missing" ] || $(call apt_install,$$missing) || \
    { echo "warning: tests lack programs; on Debian: apt-get install $$missing" >&2; [ -z "$(REQUIRE_TOOLS)" ]; }

openssl:
	@$(call has_header,openssl/ssl.h) || \
	    { echo "error: the build needs OpenSSL's headers; on Debian: apt-get install libssl-dev" >&2; exit 1; }

# Where GoogleTest is not installed, its package is unpacked into build-gtest/, which needs no root.
export CMAKE_PREFIX_PATH := $(CMAKE_PREFIX_PATH)$(if $(CMAKE_PREFIX_PATH),:)$(abspath build-gtest/usr)
OWN_APT := -qq -o Dir::State::Lists=$(abspath build-gtest/lists) -o Dir::Cache=$(abspath build-gtest) \
    -o APT::Sandbox::User=$$(id -un) -o Debug::NoLocking=1
gtest:
	@[ -d build-gtest/usr ] || $(call has_header,gtest/gtest.h) || { command -v apt-get >/dev/null && \
	    echo "==> unpacking GoogleTest into build-gtest/" && mkdir -p build-gtest/lists/partial && \
	    cd build-gtest && apt-get $(OWN_APT) update && apt-get $(OWN_APT) download libgtest-dev && \
	    dpkg -x libgtest-dev*.deb . && rm -r lists; } || \
	    { echo "error: the C++ tests need GoogleTest; install your system's package of it" >&2; exit 1; }

programs:
	@$(call want,etcd:etcd-server etcdctl:etcd-client prometheus:prometheus sshd:openssh-server ip:iproute2 \
	    nft:nftables tinyproxy:tinyproxy-bin squid:squid chromium:chromium$(comma)fonts-dejavu-core)

# ---- use -----------------------------------------------------------------------------------------

demo: $(core_stamp)  ## train on three islands, kill one and add another
	@$(BIN)/python examples/demo.py

bench: install build-bench/floor  ## all-reduce beside gloo's and the kernel's (BENCH_ARGS="--members 2 --sizes 1MiB")
	@$(BIN)/python bench/python/collectives/allreduce.py $(BENCH_ARGS)

build-bench/floor: $(wildcard bench/native/*) $(core_sources) CMakeLists.txt | $(build_stamp)
	@echo "==> building the native benchmarks"
	@$(call build_in,build-bench,-DATOLL_BENCH=ON)

PEERS := .venv-peers
peers_stamp := $(PEERS)/.torchft-0.2.0-hivemind-1.1.12-opentelemetry-1.39.1

# The rivals need other releases of protobuf and grpcio, so they get a separate environment.
# torchft imports opentelemetry's LoggingHandler, which newer releases no longer have.
$(peers_stamp): | $(package_stamp)
	@echo "==> installing torchft 0.2.0 and hivemind 1.1.12 into $(PEERS)"
	@$(BIN)/python -m venv --clear $(PEERS)
	@$(PEERS)/bin/python -m pip --disable-pip-version-check -qq install \
	    'torch=='$$($(BIN)/python -c 'import torch; print(torch.__version__.split("+")[0])') \
	    numpy torchft==0.2.0 hivemind==1.1.12 opentelemetry-{api,sdk,exporter-otlp-proto-http}==1.39.1
	@touch $@

bench-peers: install $(peers_stamp)  ## recovery beside TorchFT's, averaging beside hivemind's (PEERS_ARGS="--cases kill --events 10")
	@$(BIN)/python bench/python/peers/compare.py $(PEERS_ARGS)

accelerator-report: $(core_stamp)  ## rehearsal, examples and goals on your GPU, in 15 minutes (REPORT_ARGS="--small")
	@$(BIN)/python bench/python/accelerator/accelerator_report.py $(REPORT_ARGS)

bench-elastic: install  ## an elastic island's speed, and what a killed worker costs (DEVICE=cuda ELASTIC_ARGS="--kills 50")
	@$(BIN)/python bench/python/elastic/elastic_step.py --device $(or $(DEVICE),cpu) $(STEP_ARGS)
	@$(BIN)/python bench/python/elastic/elastic_recovery.py --device $(or $(DEVICE),cpu) $(ELASTIC_ARGS)
	@$(BIN)/python bench/python/elastic/elastic_overhead.py --device $(or $(DEVICE),cpu) $(OVERHEAD_ARGS)
	@$(if $(filter cuda%,$(DEVICE)),,$(BIN)/python bench/python/elastic/elastic_baselines.py $(BASELINE_ARGS))

overheads: install  ## what each way to call atoll costs over its floor, as one table (OVERHEADS_ARGS="--seed 2 Trainer")
	@$(BIN)/python bench/python/overheads/overheads.py $(OVERHEADS_ARGS)

papers: install build-wan/wan_emulator  ## each paper's headline beside ours, as one page; needs root (ONLY="noloco")
	@OMP_NUM_THREADS=1 $(BIN)/python bench/python/papers/papers.py $(ONLY) $(PAPERS_ARGS)

wan: install build-wan/wan_emulator  ## all-reduce over emulated wide-area networks; needs root (WAN_ARGS="clean --mtu 9000")
	@OMP_NUM_THREADS=1 $(BIN)/python tests/wan/wan_measure.py $(WAN_ARGS)

month: install build-wan/wan_emulator  ## pretraining on four sites through a month's outages, in 20 minutes; needs root (MONTH_ARGS="--seed 2 --minutes 20")
	@$(call want,ip:iproute2 nft:nftables etcd:etcd-server)
	@$(BIN)/python tests/wan/month.py $(MONTH_ARGS)

build-wan/wan_emulator: $(wildcard tests/wan/emulator/*) CMakeLists.txt | $(build_stamp)
	@echo "==> building the emulator of wide-area networks"
	@$(call build_in,build-wan,-DATOLL_WAN=ON,wan_emulator) && touch $@

soak: install  ## islands come and are killed, and so do coordinators, for ten minutes (SOAK_ARGS="--minutes 1 --seed 7")
	@PYTHONPATH=tests/python OMP_NUM_THREADS=1 $(BIN)/python tests/python/end_to_end/processes/soak.py $(SOAK_ARGS)

simulate: $(core_stamp)  ## the membership protocol through drawn faults (SIMULATE_ARGS="--seeds 500 --seed 7")
	@PYTHONPATH=tests/python $(BIN)/python tests/python/testbed/simulator/__main__.py $(SIMULATE_ARGS)

study: install  ## compare methods in real jobs (STUDY_ARGS="medium", "large", "full", "lora" or "smoke")
	@$(BIN)/python bench/python/reproduce/study.py $(STUDY_ARGS)

proto: $(dev_stamp)  ## generate runtime/atoll/control/pb from proto/
	@echo "==> generating runtime/atoll/control/pb"
	@$(BIN)/python -m grpc_tools.protoc -I proto --python_out=runtime --pyi_out=runtime \
	    proto/atoll/control/pb/*.proto

docs: $(dev_stamp)  ## write docs/reference/ from the docstrings
	@$(BIN)/python docs/reference/generate.py

site_stamp := $(STAMPS)/site-$(call hash,pyproject.toml)
$(site_stamp): | $(BIN)/python
	@echo "==> installing MkDocs"
	@mkdir -p $(STAMPS)
	@$(BIN)/python -c "$$LIST_SITE_TOOLS" > $(STAMPS)/site.txt
	@$(PIP) install -r $(STAMPS)/site.txt
	@rm -f $(STAMPS)/site-* && touch $@

define LIST_SITE_TOOLS
import tomllib
print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["docs"], sep="\n")
endef
export LIST_SITE_TOOLS

site: $(site_stamp)  ## build the manual as a website in build-site/; fails on a broken link
	@NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build
	@echo "to read it: python3 -m http.server --bind 127.0.0.1 --directory build-site"

# ---- tests ---------------------------------------------------------------------------------------

# docs/internals/testing.md describes the tiers: logic, journeys and breadth.

# Installing and the lint leave a core idle, which compiles the native tests. The package then
# takes their core, and does not compile it again. Both kinds of tests wait at times, so they overlap.
test: compile-tools  ## lint, the C++ tests, and the Python tests of logic
	@$(MAKE) -s compile-native & $(MAKE) -s lint; code=$$?; wait $$! && exit $$code
	@$(MAKE) -s test-native > build-native/tests.log 2>&1 & \
	    $(MAKE) -s test-python BUILT_CORE=$(abspath build-native/libatoll_core.a); code=$$?; \
	    wait $$! || code=1; grep -vE '^ +Start +[0-9]+:| Passed +[0-9.]+ sec$$' build-native/tests.log; exit $$code

lint: $(dev_stamp)  ## ruff and mypy
	@echo "==> ruff check"
	@$(BIN)/ruff check --quiet .
	@echo "==> ruff format --check"
	@$(BIN)/ruff format --quiet --check .
	@echo "==> mypy"
	@$(BIN)/mypy

# $(call build_in,folder,cmake options,targets; none: all)
build_in = $(CMAKE) -S . -B $(1) -G Ninja -DCMAKE_MAKE_PROGRAM=$(abspath $(BIN))/ninja \
    $(2) --log-level=WARNING > $(1).log 2>&1 || { cat $(1).log; exit 1; }; \
    $(CMAKE) --build $(1) $(addprefix --target ,$(3)) > $(1).log 2>&1 || { cat $(1).log; exit 1; }; rm -f $(1).log
build_tests = $(call build_in,$(1),-DATOLL_TESTS=ON $(2))

compile-tools: $(build_stamp) gtest openssl

compile-native: compile-tools
	@echo "==> building the native tests"
	@$(call build_tests,build-native,-DCMAKE_COMPILE_WARNING_AS_ERROR=$(WERROR))

compile-asan: compile-tools
	@echo "==> building the native tests with ASan and UBSan"
	@$(call build_tests,build-asan,-DATOLL_SANITIZE=address$(comma)undefined $(sanitize_flags))

compile-tsan: compile-tools
	@echo "==> building the native tests with TSan"
	@$(call build_tests,build-tsan,-DATOLL_SANITIZE=thread $(sanitize_flags))

test-native: compile-native  ## the C++ tests
	@echo "==> native tests"
	@cd build-native && OMP_NUM_THREADS=1 $(CTEST) $(CTEST_ARGS)

PYTEST := OMP_NUM_THREADS=1 $(BIN)/python -m pytest
BY_FILE := --dist loadfile --no-loadscope-reorder --slowest=40 --durations 30
SIDE_BY_SIDE := -n $(TEST_JOBS) $(BY_FILE) $(addprefix --share=,$(SHARE))
# What has passed is noted in this folder.
PASSED := build-passed

# These compute more than they wait, so a core gets one.
test-python: $(core_stamp) $(dev_stamp)
	@echo "==> Python tests"
	@rm -f $(PASSED)/logic
	@$(PYTEST) --tier=logic --record=$(PASSED)/logic -rfE \
	    -n $$(( $(TEST_JOBS) < $(JOBS) ? $(TEST_JOBS) : $(JOBS) )) $(BY_FILE) $(PYTEST_ARGS)

# A test installs the tool or release that it needs. These are installed early, beside the others.
test-tools:
	@$(MAKE) -s $(dev_stamp) $(core_stamp)
	@$(MAKE) -s -j2 install programs build-wan/wan_emulator

test-integration: test-tools  ## the journeys, and logic that make test has not seen pass; SHARE=3 adds a tenth of test-full
	@$(PYTEST) --tier=logic --tier=journeys $(if $(SHARE),--tier=breadth) --without=$(PASSED)/logic \
	    $(SIDE_BY_SIDE) $(PYTEST_ARGS)
	@$(if $(platform_$(SHARE)),$(MAKE) -s test-$(platform_$(SHARE)))

# Three shares also build the native tests in another way.
platform_0 := asan
platform_3 := tsan
platform_6 := arm
PLATFORMS := $(platform_0) $(platform_3) $(platform_6)

# A part of it, chosen by PYTEST_ARGS, leaves the record for the rest.
test-full: test-tools  ## all breadth, in hours; after a stop or a failure it goes on where it was (PYTEST_ARGS)
	@$(PYTEST) --tier=breadth --record=$(PASSED)/full/tests --without=$(PASSED)/full/tests \
	    $(SIDE_BY_SIDE) $(PYTEST_ARGS)
	@$(if $(PYTEST_ARGS)$(SHARE),,$(MAKE) -s $(addprefix $(PASSED)/full/,$(PLATFORMS)) && rm -r $(PASSED)/full)

$(addprefix $(PASSED)/full/,$(PLATFORMS)): $(PASSED)/full/%:
	@$(MAKE) -s test-$* && touch $@

# Each of these tools needs its own releases of transformers. Together they take 7 GB.
YAML_TOOLS := llamafactory==0.9.5 ms-swift==4.6.0 axolotl==0.19.0
tool_of = $(firstword $(subst ==, ,$(1)))
$(foreach one,$(YAML_TOOLS),$(eval .venv-yaml/$(call tool_of,$(one)): .venv-yaml/.$(subst ==,@,$(one)) ; @:))
yaml_env = .venv-yaml/$(firstword $(subst @, ,$*))

# The binaries of PyPI's torchvision and torchaudio do not load beside a CPU build of torch.
# ms-swift's GRPO imports msgspec, which it does not require.
$(addprefix .venv-yaml/.,$(subst ==,@,$(YAML_TOOLS))): .venv-yaml/.%: | $(BIN)/python
	@echo "==> installing $* into $(yaml_env)"
	@$(BIN)/python -m venv --clear $(yaml_env)
	@$(BIN)/python -c "$$LIST_DEPENDENCIES" | tail -n +2 > $(yaml_env)/requirements.txt
	@$(yaml_env)/bin/python -m pip --disable-pip-version-check -qq install --no-compile \
	    '$(TORCH)' $(subst @,==,$*) -r $(yaml_env)/requirements.txt $(if $(findstring swift,$*),msgspec)
	@$(yaml_env)/bin/python -m pip --disable-pip-version-check -qq uninstall -y torchvision
	@rm -f $(yaml_env)/lib/*/site-packages/torchaudio/lib/*.so && touch $@

# Tests put one of these folders before the libraries of .venv. Outside of site-packages,
# atoll would take their code for the script's.
libraries_transformers-4.51 := transformers==4.51.3 'tokenizers==0.21.*' 'huggingface_hub<1' \
    accelerate==1.6.0 peft==0.15.2 datasets==3.5.0
libraries_transformers-4.57 := 'transformers==4.57.*' 'tokenizers==0.22.*' 'huggingface_hub<1' \
    accelerate==1.11.0 peft==0.17.1 datasets==3.5.0
libraries_transformers-5.2 := 'transformers==5.2.*' 'tokenizers==0.22.*' 'huggingface_hub<2' \
    'kernels==0.12.*' datasets==3.5.0
libraries_more := 'sentence-transformers==6.3.*' 'bitsandbytes==0.51.*' scikit-learn scipy joblib \
    cloudpickle threadpoolctl narwhals
libraries_datasets-2.19 := datasets==2.19.2 pyarrow-hotfix
libraries_datasets-3.6 := datasets==3.6.0
libraries_datasets-4.0 := datasets==4.0.0
libraries_datasets-4.5 := datasets==4.5.0
libraries_datasets-4.8 := datasets==4.8.4
libraries_trl-0.29 := trl==0.29.1 jmespath
libraries_torchtitan-0.2.1 := torchtitan==0.2.1
libraries_torchtitan-0.4 := torchtitan==0.4.0 grain==0.2.18 spmd_types==0.3.1 attn-gym==0.0.17 \
    torch_remat==0.2.2 torch_checkpointing==0.1.1 absl-py array-record cloudpickle etils \
    importlib_resources zipp portpicker
libraries_deepspeed-0.16 := --no-build-isolation deepspeed==0.16.9

.venv-yaml/site-packages/%: | $(BIN)/python
	@echo "==> installing $@"
	@rm -rf $@.new && $(PIP) install --no-deps --no-compile --target $@.new $(libraries_$*) && mv $@.new $@

SKYPILOT := skypilot[kubernetes]==0.14.1
conda_minio := minio-server=2025.01.20.14.49.07
conda_kubernetes := kubernetes-server=1.34 kubernetes-client=1.34 coredns cni-plugins
.venv-yaml/minio .venv-yaml/kubernetes: .venv-yaml/%:
	@echo "==> installing $@"
	@micromamba create -qy -p $(abspath $@) --override-channels -c conda-forge $(conda_$*) || { rm -rf $@; exit 1; }

# Installed as packages, these would start services and change the firewall. buildah brings the
# libraries that they need.
.venv-yaml/docker:
	@$(call want,buildah:buildah)
	@echo "==> unpacking Docker into $@"
	@rm -rf $@.new && mkdir $@.new && cd $@.new && $(APT) update -qq && \
	    $(APT) download -qq docker.io containerd runc tini && \
	    for package in *.deb; do dpkg -x $$package . && rm $$package; done
	@mv $@.new $@

.venv-yaml/skypilot: .venv-yaml/skypilot/installed
	@$(call want,rsync:rsync socat:socat nc:netcat-openbsd)

# SkyPilot watches a job only while two public addresses answer. No setting turns that check off.
.venv-yaml/skypilot/installed: | $(BIN)/python
	@echo "==> installing $(SKYPILOT) into $(@D)"
	@$(BIN)/python -m venv --clear $(@D)
	@$(@D)/bin/python -m pip --disable-pip-version-check -qq install --no-compile \
	    '$(SKYPILOT)' 'setuptools>=71'
	@sed -i 's/^_TEST_IP_LIST = .*/_TEST_IP_LIST = []/' $(@D)/lib/*/site-packages/sky/backends/backend_utils.py
	@touch $@

# An image is built whenever it is asked for, from the layers that have not changed. It links the
# core of the native tests; with IMAGE_CORE= it compiles its own, in five minutes.
PLATFORM_TESTS := tests/python/end_to_end/platforms
IMAGE_CORE ?= build-native/libatoll_core.a
.venv-yaml/images/%: FORCE build-debian $(if $(filter file,$(origin IMAGE_CORE)),compile-native)
	@$(call want,buildah:buildah)
	@SKYPILOT='$(SKYPILOT)' $(PLATFORM_TESTS)/image.sh $@ build-debian '$(TORCH)' $(IMAGE_CORE)

FORCE:

# The last release, from this repository's history. It is built only if its core differs from today's.
LAST_RELEASE := fefb8b9e
earlier := .venv-yaml/atoll-$(LAST_RELEASE)
.venv-yaml/atoll-last: $(earlier)/bin/atoll
	@ln -sfn $(notdir $(earlier)) $@

$(earlier)/bin/atoll: | $(BIN)/python
	@echo "==> installing the last release into $(earlier)"
	@$(BIN)/python -m venv --clear --without-pip $(earlier) && mkdir $(earlier)/source
	@git archive $(LAST_RELEASE) | tar -x -C $(earlier)/source
	@set -e; ours=$$(echo $(abspath $(VENV))/lib/*/site-packages); theirs=$$(echo $(earlier)/lib/*/site-packages); \
	if git diff --quiet $(LAST_RELEASE) -- csrc; then \
	    cp -r $(earlier)/source/{runtime/atoll,launcher/atoll_launcher} $$theirs; cp $$ours/atoll/_core*.so $$theirs/atoll; \
	else $(PIP) install --no-deps --no-build-isolation --target $$theirs $(earlier)/source; fi; \
	echo $$ours > $$theirs/libraries.pth
	@printf '#!/bin/sh\nexec "$$(dirname "$$0")/python" -m atoll_launcher "$$@"\n' > $@ && chmod +x $@

test-quick: $(core_stamp) $(dev_stamp)  ## a minute of the tests that most changes can break
	@$(PYTEST) -q -x --tier=logic @tests/python/quick_suite.txt $(PYTEST_ARGS)

test-gpu: $(package_stamp)  ## the device tests and every example as documented; needs an accelerator (PYTEST_ARGS)
	@$(BIN)/python -c 'import sys, torch; torch.cuda.is_available() or sys.exit(f"error: torch {torch.__version__} sees no accelerator; install a CUDA build of it in $(VENV)")'
	@GPU_TESTS=1 $(PYTEST) @tests/python/end_to_end/devices/gpu_suite.txt $(PYTEST_ARGS)

test-slurm: $(package_stamp)  ## a study: ops/slurm.sbatch under a real Slurm of two nodes on this machine; needs root
	@$(call want,slurmctld:slurm-wlm)
	@SLURM_TESTS=1 $(PYTEST) tests/python/launcher/remote/test_slurm.py $(PYTEST_ARGS)

build-debian:
	@$(call want,debootstrap:debootstrap)
	@echo "==> installing Debian 12 into build-debian/"
	@rm -rf build-debian-new && debootstrap --variant=minbase \
	    --include=systemd-sysv,dbus,libpam-systemd,openssh-server,python3,ca-certificates \
	    bookworm build-debian-new > build-debian.log && mv build-debian-new $@

test-systemd: $(package_stamp) build-debian  ## a study: the units and atoll up --service through a container's reboots; needs root and Python 3.11
	@$(call want,systemd-nspawn:systemd-container)
	@DEBIAN_ROOT=$(abspath build-debian) $(BIN)/python -m pytest tests/python/launcher/remote/test_systemd.py $(PYTEST_ARGS)

test-image: $(package_stamp)  ## a study: compiles all of ops/Dockerfile, and runs the image under Docker; needs root
	@IMAGE_CORE= $(PYTEST) $(PLATFORM_TESTS)/test_docker.py $(PYTEST_ARGS)

# $(call sanitized,folder,before ctest,tests to leave out): what a sanitizer reports fails the run,
# whatever its test does.
sanitized = cd $(1) && rm -rf reports && mkdir reports && reports=$$PWD/reports/of && failed=0; \
    export ATOLL_SEEDS=1000 ASAN_OPTIONS=log_path=$$reports UBSAN_OPTIONS=print_stacktrace=1:log_path=$$reports \
        TSAN_OPTIONS=second_deadlock_stack=1:log_path=$$reports; \
    $(2) $(CTEST) -E '$(3)' $(CTEST_ARGS) || failed=1; \
    if [ -n "$$(ls reports)" ]; then \
        cat reports/*; echo "error: a sanitizer has reported what stands above" >&2; exit 1; fi; \
    exit $$failed

# These only repeat what other cases of their suite run, with other seeds, connections or cuts.
slow_under_asan := RingOrder.SearchIsNearlyOptimal
slow_under_tsan := Cuts.DoNotChangeAllReduceResults/.(2|.,.3)

# Simulations run fewer seeds here, because each takes several times as long.
# ThreadSanitizer of GCC 12 dies where the kernel randomises addresses widely, so its tests run
# without that where the machine allows it.
test-sanitize: test-asan test-tsan  ## C++ tests under ASan with UBSan, then under TSan

test-asan: compile-asan
	@echo "==> native tests under ASan and UBSan"
	@$(call sanitized,build-asan,,$(slow_under_asan))

test-tsan: compile-tsan
	@echo "==> native tests under TSan"
	@fixed=; setarch -R true 2>/dev/null && fixed='setarch -R'; \
	    export ATOLL_TEST_THREADS=3; $(call sanitized,build-tsan,$$fixed,$(slow_under_tsan))

# Runs the native tests of codecs, kernels and wire, built for ARM and run under qemu.
# Like test-asan and test-tsan, it is a part of test-full.
test-arm:
	@$(call want,aarch64-linux-gnu-g++:g++-aarch64-linux-gnu$(comma)googletest qemu-aarch64:qemu-user)
	@tests/native/on_arm.sh

FUZZ_SECONDS ?= 60
FUZZ_TARGETS ?= frames handshake description packed topology
fuzz: install  ## fuzz all parsers, the native ones under ASan and UBSan; needs clang (FUZZ_SECONDS=3600 FUZZ_TARGETS=frames)
	@$(call build_in,build-fuzz,-DCMAKE_CXX_COMPILER=clang++ -DATOLL_FUZZ=ON -DATOLL_SANITIZE=address$(comma)undefined $(sanitize_flags))
	@set -e; cd build-fuzz; for target in $(FUZZ_TARGETS); do mkdir -p corpus/$$target; \
	    FUZZ_TARGET=$$target ./atoll_fuzz -max_total_time=$(FUZZ_SECONDS) -max_len=16384 corpus/$$target; done
	@FUZZ_ROUNDS=200000 $(BIN)/python -m pytest tests/python/test_fuzz.py

# -O1 and minimal debug information halve the build time.
sanitize_flags := -DCMAKE_BUILD_TYPE=RelWithDebInfo -DCMAKE_CXX_FLAGS_RELWITHDEBINFO="-O1 -g1 -DNDEBUG"

clean:  ## remove what was built; .venv stays
	@rm -rf build-*/ dist/ .mypy_cache .pytest_cache .ruff_cache .hypothesis
	@find . -name .venv -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +
