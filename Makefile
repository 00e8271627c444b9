# Go's installation instructions put it here, but add it to the PATH of only one user.
ifeq ($(shell command -v go;),)
export PATH := $(PATH):/usr/local/go/bin
endif

# Releases are built without cgo, so no C compiler is needed.
export CGO_ENABLED ?= 0

# netgo and osusergo make package net identical with and without cgo, so UCX builds share the build cache.
export TAGS = netgo,osusergo,giouring
# giouring links to private functions of package syscall.
export LINK = -checklinkname=0
# Tests and linters also get failpoints; the build targets override that.
# -trimpath makes builds reproducible, so all checkouts and 'make dist' share the build cache too.
export GOFLAGS += -tags=$(TAGS),failpoints -trimpath -ldflags=$(LINK)

# Skip version stamping where git cannot read the checkout, such as another user's.
ifneq ($(shell git rev-parse HEAD >/dev/null 2>&1 && echo yes),yes)
export GOFLAGS += -buildvcs=false
endif

export TOOL = go tool -modfile=test/tools/go.mod
# nfpm has too many dependencies for test/tools/go.mod.
export NFPM ?= $(or $(shell command -v nfpm),go run github.com/goreleaser/nfpm/v2/cmd/nfpm@v2.49.1)

.NOTPARALLEL:
.PHONY: help run build build-ucx dist test test-login test-e2e test-race test-long test-kernels test-rdma bench lint fmt generate clean

help:
	@sed -n 's/^\([a-z0-9-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 21

run: build ## run a job on three local nodes: attach, drain, kill it, and resume
	@test/scripts/demo

build: ## build bin/benchfs and bin/benchfsd
	go build -tags $(TAGS) -ldflags '-s -w $(LINK)' -o bin/ ./cmd/...

build-ucx: build ## also build bin/benchfs-ucx, for RDMA; needs a C compiler and libucx-dev
	CGO_ENABLED=1 go build -tags ucx,$(TAGS) -ldflags '-s -w' -o bin/ ./cmd/benchfs-ucx

dist: ## build a tarball, a deb, an rpm, a wheel and an OCI image in dist/; takes VERSION=1.2.0, GOARCH=arm64 and UCX=yes or no
	packaging/build dist

test: ## unit tests, simulations and a smoke test; needs only Go; takes PKGS=./rpc/... and ARGS='-run X'
	@test/scripts/test unit

test-login: ## 'make run' and 'make test' as an ordinary user with a login's limits; needs root; takes PKGS and ARGS
	@test/scripts/test login

test-e2e: build ## real daemons, mounts, S3 and the web UI; as root, installs what it needs; takes PKGS and ARGS
	@test/scripts/test e2e

test-race: ## the packages that hold protocols, under the race detector; needs a C compiler; takes PKGS and ARGS
	@test/scripts/test protocols

test-long: ## race detector, chaos, mutants, models, fuzzing, RDMA, Slurm, packages; WHAT=help lists the parts
	@test/scripts/test $(or $(WHAT),long)

test-kernels: ## the mount's tests on Linux 5.10 and 6.1, in QEMU; needs root; takes KERNELS, PKGS and ARGS
	@test/scripts/test kernels

test-rdma: ## the UCX transport and jobs on Soft-RoCE, in QEMU; needs root; takes UCX, RUNS, PKGS and ARGS
	@test/scripts/test rdma

bench: build ## benchmark one and three nodes; WHAT=help lists other benchmarks; takes ARGS
	@test/scripts/bench $(WHAT) $(ARGS)

lint: ## check formatting, statements, line length, terminology and build weight; run vet and staticcheck
	@test/scripts/lint

fmt: ## format the source
	$(TOOL) gofumpt -w .

generate: ## rewrite committed files after an intended change: WHAT=golden, modules, figures, proto or webui
	@test/scripts/generate $(WHAT)

clean: ## remove build output, keeping data
	rm -rf bin dist
