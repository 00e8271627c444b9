package containers

import (
	"cmp"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/pytorch"
)

// manifest is the part of a Kubernetes Job that startPods carries out.
type manifest struct {
	Metadata struct{ Name string }
	Spec     struct{ Template struct{ Spec podSpec } }
}

type podSpec struct {
	Subdomain  string
	Containers []struct {
		Command  []string
		Env      []struct{ Name, Value string }
		Security struct{ Capabilities struct{ Add []string } } `yaml:"securityContext"`
		Mounts   []struct {
			Name string
			Path string `yaml:"mountPath"`
		} `yaml:"volumeMounts"`
	}
}

// startPods starts the example's pods as rootless containers, one per host, with other arguments and further mounts.
func (s site) startPods(binds map[string]string, args ...string) job {
	var m manifest
	s.parseExample("kubernetes/job.yaml", &m)
	pod := m.Spec.Template.Spec
	spec := pod.Containers[0]

	// Nothing replaces a container here. Package kubernetes tests the restarts.
	spec.Command = slices.DeleteFunc(spec.Command, func(s string) bool {
		return strings.HasPrefix(s, "--max-restarts")
	})

	for i, h := range s.Hosts {
		c := container{
			hostname: fmt.Sprint(m.Metadata.Name, "-", i),
			args:     slices.Concat(spec.Command, args),
			env:      []string{fmt.Sprint("JOB_COMPLETION_INDEX=", i)},
			binds:    map[string]string{"/dev/fuse": "/dev/fuse", "/etc/hosts": s.Temp + "/hosts", "/bin/sh": busybox},
		}
		maps.Copy(c.binds, binds)
		for _, v := range spec.Env {
			c.env = append(c.env, v.Name+"="+cmp.Or(v.Value, secret))
		}
		for _, name := range spec.Security.Capabilities.Add {
			c.capabilities = append(c.capabilities, "CAP_"+name)
		}
		volumes := map[string]string{"scratch": s.Scratch + "/empty", "shared": s.Shared.Dir}
		for _, v := range spec.Mounts {
			c.binds[v.Path] = volumes[v.Name]
		}

		// A pod's plain host name resolves only in that pod.
		names := fmt.Sprintf("127.0.0.1 localhost\n%s %s\n", h.IP, c.hostname)
		for k, other := range s.Hosts {
			names += fmt.Sprintf("%s %s-%d.%s\n", other.IP, m.Metadata.Name, k, pod.Subdomain)
		}
		s.must(h.Reset())
		s.must(hosts.WriteFile(h.Temp+"/hosts", names))
		s.writeBundle(h.Temp, c)
	}
	return s.startJob("mkdir $SCRATCH/empty; exec " + crun + "run --bundle $TMPDIR pod")
}

func TestPods(t *testing.T) {
	const (
		onFirst = `[ $BENCHFS_NODE_RANK != 0 ] || `
		onLast  = `[ $BENCHFS_NODE_RANK != 2 ] || `
		drained = `benchfs drain wait; `
		idle    = `; while :; do sleep 0.1 || :; done`
		agent   = `$(ps -o pid,args | awk '$3 == "agent" { print $1 }')`
		mount   = `$(ps -o pid,args | awk '$3 == "mount" { print $1 }')`
	)
	s := newCrunSite(t)
	s.addSample()
	for _, tt := range []struct {
		name, script string
		success      bool
	}{
		{"no fault", "", true},
		{"an agent is killed", drained + onLast + "kill -KILL " + agent + idle, false},
		{"a mount is killed", drained + onLast + "kill -KILL " + mount + idle, false},
		{"one pod is evicted", onLast + "kill 1" + idle, false},
		{"the first run is killed", onFirst + `kill -KILL $(cut -d" " -f4 /proc/$PPID/stat)` + idle, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := site{s.Site, t}
			s.run("rm -rf $SHARED/run")
			s.startPods(nil, "sh", "-ec", exchange+tt.script).wait(tt.success)
			s.checkExchange()
		})
	}
}

func TestPodsResumePyTorch(t *testing.T) {
	s := newCrunSite(t)
	e := pytorch.Install(t, s.Shared.Dir)
	binds := map[string]string{"/bin/env": busybox}
	for _, path := range []string{filepath.Dir(filepath.Dir(e.Python)), e.Script, "/lib", "/lib64"} {
		binds[path] = path
	}

	var j job
	e.PreemptAndResume(pytorch.Job{
		Ranks: len(s.Hosts), Destination: s.Shared.Dir + "/run",
		Start:  func(command string) { j = s.startPods(binds, strings.Fields(command)...) },
		Output: func() string { return j.output() },
		Wait:   func() { j.wait(true) },
		Preempt: func() {
			for _, h := range s.Hosts {
				_, err := h.Run(t.Context(), crun+"kill pod KILL")
				s.must(err)
			}
			j.wait(false)
		},
	})
}
