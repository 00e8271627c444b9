package main

import (
	"fmt"
	"time"
)

// jobPrefix starts the names of the rows of a training job, which have a mean of their own.
const jobPrefix = "job."

func listSiteWorkloads(factor float64) []workload {
	s := scale(factor)
	blockMiB := s.of(256)
	records := s.of(1200)
	return append(listJobWorkloads(s),
		newSiteIOR("ior_easy", fmt.Sprintf("-F -t 1m -b %dm", blockMiB), blockMiB),
		newSiteIOR("ior_hard", fmt.Sprint("-E -t 47008 -b 47008 -s ", records), records),
		newSiteMdtest("mdtest_easy", "-u -L", "-E", s.of(2000)),
		newSiteMdtest("mdtest_hard", "-w 3901 -e 3901", "-E -X", s.of(700)))
}

// newRankStep runs a [worker] with n operations on every host, and measures the time until the last one has exited.
func newRankStep(row, worker string, n int) step {
	return step{
		row: jobPrefix + row, unit: "s", required: true, everyHost: true,
		run: fmt.Sprint("./peerbench worker ", worker, " ", n),
		parse: func(_ string, elapsed time.Duration) (float64, int, error) {
			return elapsed.Seconds(), siteHosts * n, nil
		},
	}
}

func listJobWorkloads(s scale) []workload {
	modelMiB := s.of(768)
	samples := s.of(3000)
	shardMiB := s.of(256)
	files := s.of(1500)
	lines := s.of(1000)
	cold := func(s step) step {
		s.cold = true
		return s
	}
	remove := newRankStep("shared_remove", "remove-shared", files)
	log := newRankStep("shared_log", "log", lines)
	remove.check = `rmdir "$A/shared"`
	// Some peers cache attributes for a second.
	log.check = `complete() {
			test "$(wc -l <"$A/log") $(sort -u "$A/log" | grep -cE '^rank . step [0-9]+$')" = "$OPS $OPS"
		}
		complete || { sleep 2; complete; }`
	return []workload{
		{name: "model", bytes: modelMiB * mib, steps: []step{
			{run: fmt.Sprint("./peerbench worker save-own ", modelMiB)},
			cold(newRankStep("model_load", "restore-first", modelMiB)),
		}},
		{name: "dataset", bytes: siteHosts * samples * imageBytes, steps: []step{
			{run: fmt.Sprintf(`mkdir "$A"/{0..%d}`, imageClasses-1)},
			newRankStep("dataset_write", "write-images", samples),
			cold(newRankStep("epoch_1", "read-images 1", samples)),
			newRankStep("epoch_2", "read-images 2", samples),
		}},
		{name: "checkpoint", bytes: siteHosts * shardMiB * mib, steps: []step{
			newRankStep("checkpoint_save", "save-own", shardMiB),
			cold(newRankStep("checkpoint_restore", "restore-next", shardMiB)),
		}},
		{name: "shared", steps: []step{
			{run: `mkdir "$A/shared"`},
			newRankStep("shared_create", "create-shared", files),
			cold(newRankStep("shared_read", "read-shared", files)),
			remove,
		}},
		{name: "log", steps: []step{{run: `touch "$A/log"`}, log}}, // a peer fails if all ranks create it
	}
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
		{run: `test -z "$(find "$A" -name 'file.*')"`},
	}}
}
