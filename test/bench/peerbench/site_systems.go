package main

import (
	"fmt"
	"time"
)

// wireDelay is the one-way delay of the systems that have "delay" in their name.
const wireDelay = 250 * time.Microsecond

// launchPrelude defines the functions that the stages of a launch use.
const launchPrelude = `first_host_only() { [ $RANK = 0 ] || exit 0; }
	serve() { "$@" >>"$HOME/log" 2>&1 & }
	await() { until "$@" >/dev/null 2>&1; do kill -0 $!; sleep 0.05; done; }
	listens() { : <"/dev/tcp/h1/$1"; }
`

const createWorkDir = `first_host_only; mkdir "$A"`

func launchBenchFS(flags string) []string {
	return []string{
		`first_host_only
		serve benchfs run --hosts h1,h2,h3 --scratch "$SCRATCH" --mount "$MNT" --replicas $REPLICAS ` + flags + ` -- \
			sh -ec 'export -p | grep " BENCHFS_" >new.env; mv new.env job.env; exec sleep infinity'
		await test -e job.env`,
		createWorkDir,
	}
}

var (
	siteLocal = system{name: "local", launch: []string{`ln -s "$SHARED" "$MNT"`, createWorkDir}}

	// siteBindfs shows what FUSE alone costs.
	siteBindfs = system{name: "bindfs", needs: "bindfs", onlyReal: true, launch: []string{
		`mkdir "$MNT"
		serve bindfs -f --multithreaded --no-allow-other "$SHARED" "$MNT"
		await mountpoint "$MNT"`,
		createWorkDir,
	}}

	siteBenchFS = system{name: "benchfs", needs: benchfsNeeds, launch: launchBenchFS("")}

	siteMooseFS = system{
		name: "moosefs", needs: mfsNeeds,
		launch: []string{
			`cd "$SCRATCH"; mkdir master server chunks "$MNT"
			for role in master server; do
				printf '%s = %s\n' WORKING_USER "$(id -un)" WORKING_GROUP "$(id -gn)" DATA_PATH "$PWD/$role" \
					MASTER_HOST h1 EXPORTS_FILENAME "$PWD/exports" HDD_CONF_FILENAME "$PWD/disks" >$role.cfg
			done
			echo "$PWD/chunks" >disks
			first_host_only
			echo '* / rw,alldirs,admin' >exports
			printf 'MFSM NEW' >master/metadata.mfs
			serve mfsmaster -f -c master.cfg
			await listens 9421`,
			`serve mfschunkserver -f -c "$SCRATCH/server.cfg"
			serve mfsmount "$MNT" -f -H h1 --nostdopts # without allow_other
			await mountpoint "$MNT"`,
			// Until all chunk servers have registered, MooseFS silently uses fewer.
			createWorkDir + `; mfssetgoal 3 "$A"
			until echo >"$A/probe"; copies=$(mfsfileinfo "$A/probe" | grep -c 'copy [0-9]'); rm "$A/probe"
				[ "$copies" = 3 ]; do sleep 0.1; done
			mfssetgoal $REPLICAS "$A"`,
		},
		check: `find "$A" -type f -size +0 -exec mfsfileinfo {} + |
			awk -v want=$REPLICAS '/chunk [0-9]/ { chunks++ } /copy [0-9]/ { copies++ }
				END { print copies " copies of " chunks " chunks"; exit !chunks || copies != want * chunks }'`,
	}

	siteJuiceFS = system{
		name: "juicefs", needs: "juicefs redis-server minio",
		launch: []string{
			`mkdir "$MNT"
			first_host_only
			serve redis-server --dir "$SCRATCH" --save "" --appendonly yes --protected-mode no
			await listens 6379
			MINIO_UPDATE=off MINIO_BROWSER=off serve minio server --quiet "$SCRATCH/objects"
			await listens 9000
			await juicefs format --storage minio --bucket http://h1:9000/bucket --access-key minioadmin \
				--secret-key minioadmin --trash-days 0 redis://h1/1 bench`,
			// Its supervisor's socket in /tmp is named after a process ID, which the hosts may have in common.
			`export JFS_SUPERVISOR=none
			serve juicefs mount --foreground --no-usage-report --cache-dir "$SCRATCH/cache" redis://h1/1 "$MNT"
			await mountpoint "$MNT"`,
			createWorkDir,
		},
		check: `test -d "$SCRATCH/objects/bucket/bench/chunks"`,
	}
)

// pausedSystem is benchfs-1 with a report, and a pause around each row in which the mounts save their I/O profiles.
// Leases expire and background work ends meanwhile, so its times are not compared with a peer's.
const pausedSystem = "benchfs-paused-1"

var siteSystems = []system{
	siteLocal, siteBindfs,
	siteBenchFS.with(1, 0), siteMooseFS.with(1, 0), siteJuiceFS.with(1, 0),
	{name: pausedSystem, replicas: 1, needs: benchfsNeeds, launch: launchBenchFS("--report job.html"), onlyReal: true},
	siteBenchFS.with(3, 0), siteMooseFS.with(3, 0),
	siteBenchFS.with(1, wireDelay), siteMooseFS.with(1, wireDelay), siteJuiceFS.with(1, wireDelay),
}

func (s system) with(replicas int, delay time.Duration) system {
	if delay > 0 {
		s.name += "-delay"
	}
	s.name = fmt.Sprint(s.name, "-", replicas)
	s.replicas = replicas
	s.delay = delay
	return s
}
