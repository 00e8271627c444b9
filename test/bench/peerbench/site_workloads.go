package main

import "fmt"

// drawAllRows returns the job, probe and real rows of a seed.
func drawAllRows(seed uint64, s scale) workload {
	w := drawWorkload(seed, s)
	w.steps = append(w.steps, drawRealSteps(seed, s)...)
	w.input = func(b *benchmark) error { return drawRealInput(seed, s).create(b.inputDir(seed)) }
	return w
}

func listSiteWorkloads(o options) (workloads []workload) {
	s := scale(o.scale)
	for _, seed := range o.seeds {
		workloads = append(workloads, drawAllRows(seed, s))
	}
	blockMiB := s.of(256)
	records := s.of(1200)
	return append(workloads,
		newSiteIOR("ior_easy", fmt.Sprintf("-F -t 1m -b %dm", blockMiB), blockMiB),
		newSiteIOR("ior_hard", fmt.Sprint("-E -t 47008 -b 47008 -s ", records), records),
		newSiteMdtest("mdtest_easy", "-u -L", "-E", s.of(2000)),
		newSiteMdtest("mdtest_hard", "-w 3901 -e 3901", "-E -X", s.of(700)))
}

// siteMPIRun starts one rank per host with Open MPI. The hosts share CPUs, so waiting ranks must yield them.
const siteMPIRun = "mpirun -H h1,h2,h3 --bind-to none --mca btl tcp,self --mca mpi_yield_when_idle 1 "

// newSiteIOR has each rank read what its neighbor wrote.
func newSiteIOR(name, args string, transfersPerRank int) workload {
	command := siteMPIRun + `ior -a POSIX -C -Q 1 -g -e -k -G 1 -o "$A/file" ` + args
	newStep := func(access string) step {
		return step{
			row: name + "." + access, unit: "MiB/s", required: true,
			run: command + " -" + access[:1], parse: parseAfter(access, siteHosts*transfersPerRank),
		}
	}
	return workload{name: name, needs: "mpirun ior", steps: []step{
		{run: `touch "$A/file"`}, // a peer fails if all ranks create it
		newStep("write"), newStep("read"),
		{run: command + " -r -R"},
	}}
}

// newSiteMdtest shifts the ranks by one in each phase.
func newSiteMdtest(name, args, read string, perRank int) workload {
	command := fmt.Sprintf(siteMPIRun+`mdtest -a POSIX -G 1 -F -N 1 -n %d %s -d "$A/md" `, perRank, args)
	newStep := func(row, phase, label string) step {
		return step{
			row: name + row, unit: "ops/s", required: true,
			run: command + phase, parse: parseAfter(label, siteHosts*perRank),
		}
	}
	return workload{name: name, needs: "mpirun mdtest", steps: []step{
		newStep(".create", "-C"+mdtestStrict, "File creation"),
		newStep(".stat", "-T"+mdtestStrict, "File stat"),
		newStep(".read", read+" 2>&1 | tee out; ! grep -i error out", "File read"),
		newStep(".remove", "-r"+mdtestStrict, "File removal"),
		{run: `left=$(find "$A" -name 'file.*'); test -z "$left"`},
	}}
}
