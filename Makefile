# The first target lists the others.
# Programs are built without cgo, as releases are: no C compiler is needed, and build, vet and tests share one cache.
export CGO_ENABLED ?= 0

# With these tags package net is the same with cgo, so that what is built with UCX shares that cache too.
PURE = netgo,osusergo
export GOFLAGS += -tags=$(PURE)

# A checkout that git does not read, such as another user's, has no version to note in the programs.
ifneq ($(shell git rev-parse HEAD >/dev/null 2>&1 && echo yes),yes)
export GOFLAGS += -buildvcs=false
endif

GO     ?= go
TOOL    = $(GO) tool -modfile=test/tools/go.mod
LIMIT   = timeout --kill-after=10
PKGS   ?= ./...
FUZZ   ?= 30s
BENCH  ?= .
MINUTES ?= 10

.PHONY: help run build build-ucx test test-ucx race lint fmt bench bench-check bench-copies bench-disk bench-metrics microbench fuse bench-fuse fuzz proto s3 page promql chaos machines simulate ledger mutants clean deps

help: ## list these targets
	@sed -n 's/^\([a-z0-9-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 20

run: build ## start a node, store a real tree in it, ask its metrics about that, and go on serving
	@test/scripts/demo

build: ## build bin/benchfs and bin/benchfsd
	$(GO) build -o bin/ ./cmd/...

build-ucx: ## build them with UCX, for RDMA; needs a C compiler and libucx-dev
	CGO_ENABLED=1 $(GO) build -tags ucx,$(PURE) -o bin/ ./cmd/...

test: deps ## run the tests; PKGS=./config for a part
	$(LIMIT) 2400 $(GO) test -vet=off -parallel 4 -timeout 15m $(PKGS)

race: deps ## run the tests under the race detector, which needs a C compiler; PKGS=./rpc/... for a part
	CGO_ENABLED=1 $(GO) test -race -timeout 30m $(PKGS)

test-ucx: export UCX_TLS ?= tcp,self
test-ucx: deps ## test what is built with UCX, over TCP; needs a C compiler and libucx-dev
	@if ! pkg-config --exists ucx; then echo "UCX is not tested: libucx-dev is missing" >&2; exit $${CI:+1}; fi; set -ex; export CGO_ENABLED=1; \
		$(LIMIT) 600 $(GO) test -vet=off -tags ucx,$(PURE) ./transport/ucx; \
		$(LIMIT) 600 $(GO) test -vet=off -tags ucx,$(PURE) -run UCX ./config ./test/e2e

lint: ## check format, vet, staticcheck and the build
	@unformatted=$$($(LIMIT) 600 $(TOOL) gofumpt -l .) && \
		if [ -n "$$unformatted" ]; then echo "make fmt would change:"; echo "$$unformatted"; exit 1; fi
	$(LIMIT) 1800 $(GO) build ./...
	$(LIMIT) 1800 $(GO) vet ./...
	$(LIMIT) 1800 $(TOOL) staticcheck ./...

fmt: ## format the source
	$(TOOL) gofumpt -w .

bench: build ## measure files, names, start and metrics on one node and on three
	@test/scripts/bench

bench-check: build ## measure again, and fail if shares of the machine's limits are worse than those that test/results/performance keeps; KEEP=1 keeps new ones
	@test/scripts/bench-check

bench-disk: ## measure the chunk store with each way to reach the disk, beside the same transfers on a bare file and by fio
	$(GO) test -tags giouring -ldflags=-checklinkname=0 -run '^$$' -bench Disk -benchtime 300ms -timeout 60m ./chunkstore/extent

bench-copies: ## measure how fast copies are made anew, what three cost, and reads while a node is down
	$(GO) test -run '^$$' -bench Copies -benchtime 1x -count 3 -timeout 30m ./test/e2e

bench-metrics: build ## measure the metrics store beside Debian's prometheus
	@test/scripts/bench-metrics

microbench: ## run Go's benchmarks; BENCH=Sequential PKGS=./rpc for a part
	$(GO) test -run '^$$' -bench '$(BENCH)' -benchmem -timeout 60m $(PKGS)

fuse: deps ## test the mount with real programs, large sizes and long random runs, as root
	BENCHFS_TEST_FULL=1 BENCHFS_FSFUZZ_OPS=100000 $(LIMIT) 3600 $(GO) test -count=1 -timeout 55m -v ./test/programs ./test/posix ./test/fsfuzz

bench-fuse: ## measure the mount beside the client library, the local disk and memory, as root
	$(GO) test -run '^$$' -bench '$(BENCH)' -timeout 60m ./test/programs

fuzz: ## run every fuzz target for FUZZ=30s
	@test/scripts/fuzz $(FUZZ)

proto: ## make the code of the gRPC API anew, with Debian's protobuf-compiler
	@mkdir -p bin/protoc
	$(GO) build -modfile=test/tools/go.mod -o bin/protoc/ google.golang.org/protobuf/cmd/protoc-gen-go google.golang.org/grpc/cmd/protoc-gen-go-grpc
	PATH=$(CURDIR)/bin/protoc:$$PATH protoc --go_out=. --go_opt=paths=source_relative --go-grpc_out=. --go-grpc_opt=paths=source_relative rpc/metricspb/metrics.proto

s3: ## test the archive of metrics with a real server for S3: minio if it is in PATH, or one that takes minutes to build
	command -v minio || GOBIN=$(CURDIR)/bin $(GO) install github.com/versity/versitygw/cmd/versitygw@v1.8.0
	PATH=$(CURDIR)/bin:$$PATH $(GO) test -count=1 -run Archive -v ./test/e2e ./internal/telemetry/store

page: ## bundle the page that nodes show to browsers anew, with npm
	@test/scripts/page

promql: ## run all of Prometheus' own tests of PromQL against the metrics store, over HTTP
	BENCHFS_TEST_PROMQL=all $(GO) test -vet=off -count=1 -timeout 30m -run PromQL ./internal/telemetry/store

chaos: ## kill and break daemons under load for MINUTES=10 and note the figures; SEED=1 repeats the faults of a run, ONLY=killed has one kind
machines: ## the same for five nodes with a network and a disk each, which fail too, as root
chaos machines:
	CHAOS_SECONDS=$$(($(MINUTES) * 60)) CHAOS_ONLY='$(ONLY)' CHAOS_SEED=$(SEED) CHAOS_LEDGER=$(CURDIR)/test/results/reliability CHAOS_COMMIT=$$(git rev-parse --short HEAD) \
		$(GO) test -vet=off -count=1 -timeout $$(($(MINUTES) * 3 + 15))m -run '^Test$(if $(filter chaos,$@),Chaos,Machines)$$' -v ./test/chaos

simulate: ## run whole nodes in virtual time for MINUTES=10 while power, disks and network fail; SEED=1 and ONLY=power as above
	SIMULATE_MINUTES=$(MINUTES) CHAOS_ONLY='$(ONLY)' CHAOS_SEED=$(SEED) CHAOS_LEDGER=$(CURDIR)/test/results/reliability CHAOS_COMMIT=$$(git rev-parse --short HEAD) \
		$(GO) test -vet=off -count=1 -timeout $$(($(MINUTES) + 15))m -run '^TestSimulation$$' -v ./test/chaos

ledger: ## add up the figures that these three have noted
	@$(GO) run ./test/ledger test/results/reliability/*.json

mutants: ## plant bugs in the source, one at a time, and see that the tests find them
	$(GO) run ./test/mutants

deps: # Debian packages that tests use
	@test/scripts/deps

clean: ## remove what was built; data stays
	rm -rf bin
