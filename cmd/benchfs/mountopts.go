package main

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/auth"
	"github.com/benchfs/benchfs/internal/fusefs"
)

// mountOptions are the choices for a mount.
type mountOptions struct {
	show    fusefs.Config
	place   fusefs.Options
	timeout time.Duration // for the cluster to answer a request
	log     string        // file
	job     string
	sloppy  bool       // options that do not exist are ignored
	trust   auth.Files // for a cluster that wants proof; the zero value means those of the environment
}

func defaultMountOptions() mountOptions {
	return mountOptions{
		show:    fusefs.Config{Cache: fusefs.Auto},
		place:   fusefs.Options{AllowOther: os.Geteuid() == 0, Flags: unix.MS_NOSUID | unix.MS_NODEV},
		timeout: softTimeout,
	}
}

const (
	softTimeout = 30 * time.Second
	hardTimeout = math.MaxInt64 / 2 // centuries
)

// mountOption is a choice that can be made after -o, or by a flag with dashes for the underscores.
type mountOption struct {
	name, arg, usage string // arg is "" for a switch
	set              func(o *mountOptions, arg string) error
}

var ownOptions = []mountOption{
	{"allow_other", "", "let other users in too; always so for root", func(o *mountOptions, _ string) error {
		o.place.AllowOther = true
		return nil
	}},
	{"squash", "WHO", "root or all: act as nobody for them", func(o *mountOptions, arg string) error {
		o.show.Squash = fusefs.Squash(arg)
		return oneOf(o.show.Squash, fusefs.SquashRoot, fusefs.SquashAll)
	}},
	{"cache", "MODE", "auto, direct (no file data in the kernel's cache) or kernel (all of it, from open to close)", func(o *mountOptions, arg string) error {
		o.show.Cache = fusefs.Cache(arg)
		return oneOf(o.show.Cache, fusefs.Auto, fusefs.Direct, fusefs.Kernel)
	}},
	{"entry_timeout", "SECONDS", "how long a name may be used without asking the cluster again (default 0)", func(o *mountOptions, arg string) (err error) {
		o.show.EntryTimeout, err = parseSeconds(arg)
		return err
	}},
	{"attr_timeout", "SECONDS", "the same for sizes, times, owners and modes", func(o *mountOptions, arg string) (err error) {
		o.show.AttrTimeout, err = parseSeconds(arg)
		return err
	}},
	{"hard", "", "wait for a cluster that does not answer, however long it takes", func(o *mountOptions, _ string) error {
		o.timeout = hardTimeout
		return nil
	}},
	{"soft", "", "let a request fail with EIO when the cluster does not answer for 30 s, the default", func(o *mountOptions, _ string) error {
		o.timeout = softTimeout
		return nil
	}},
	{"timeout", "SECONDS", "soft, with another time", func(o *mountOptions, arg string) (err error) {
		o.timeout, err = parseSeconds(arg)
		return err
	}},
	{"job", "NAME", "whom to charge in the cluster's statistics (default $BENCHFS_JOB or $SLURM_JOB_ID)", func(o *mountOptions, arg string) error {
		o.job = arg
		return nil
	}},
	{"fsname", "TEXT", "source that df and /proc/mounts show (default: the servers as they were given)", func(o *mountOptions, arg string) error {
		o.place.Source = arg
		return nil
	}},
	{"nosubtype", "", "show the type fuse, not fuse.benchfs", func(o *mountOptions, _ string) error {
		o.place.PlainType = true
		return nil
	}},
	fileOption("tls_cert", "certificate that the cluster knows this machine by (default $BENCHFS_TLS_CERT)", func(o *mountOptions) *string { return &o.trust.Cert }),
	fileOption("tls_key", "its key (default $BENCHFS_TLS_KEY)", func(o *mountOptions) *string { return &o.trust.Key }),
	fileOption("tls_ca", "the authority's certificate (default $BENCHFS_TLS_CA)", func(o *mountOptions) *string { return &o.trust.CA }),
	fileOption("secret_file", "the cluster's secret, instead of these (default $BENCHFS_SECRET_FILE)", func(o *mountOptions) *string { return &o.trust.Secret }),
	{"log", "FILE", "where to log (default: the system's log, or standard error with --foreground)", func(o *mountOptions, arg string) error {
		o.log = arg
		return nil
	}},
	{"sloppy", "", "ignore unknown options that follow", func(o *mountOptions, _ string) error {
		o.sloppy = true
		return nil
	}},
	{"debug", "", "log every request", func(o *mountOptions, _ string) error {
		o.place.Debug = true
		return nil
	}},
}

// fileOption returns an option that names a file.
func fileOption(name, usage string, field func(*mountOptions) *string) mountOption {
	return mountOption{name, "FILE", usage, func(o *mountOptions, arg string) (err error) {
		*field(o), err = filepath.Abs(arg) // the mount works in another directory
		return err
	}}
}

func oneOf[T ~string](v T, choices ...T) error {
	if !slices.Contains(choices, v) {
		return fmt.Errorf("%q is none of %q", v, choices)
	}
	return nil
}

// parseSeconds reads a time as other file systems have it.
func parseSeconds(s string) (time.Duration, error) {
	f, err := strconv.ParseFloat(s, 64)
	if err != nil || !(f >= 0 && f <= 1e9) {
		return 0, fmt.Errorf("%q is no number of seconds", s)
	}
	return time.Duration(f * float64(time.Second)), nil
}

// systemOptions are those of mount(8), with the bits of mount(2) that they set and clear.
var systemOptions = map[string]struct{ set, clear uintptr }{
	"ro": {set: unix.MS_RDONLY}, "rw": {clear: unix.MS_RDONLY},
	"nosuid": {set: unix.MS_NOSUID}, "suid": {clear: unix.MS_NOSUID},
	"nodev": {set: unix.MS_NODEV}, "dev": {clear: unix.MS_NODEV},
	"noexec": {set: unix.MS_NOEXEC}, "exec": {clear: unix.MS_NOEXEC},
	"noatime": {set: unix.MS_NOATIME}, "atime": {clear: unix.MS_NOATIME},
	"nodiratime": {set: unix.MS_NODIRATIME}, "diratime": {clear: unix.MS_NODIRATIME},
	"relatime": {set: unix.MS_RELATIME}, "strictatime": {set: unix.MS_STRICTATIME, clear: unix.MS_RELATIME},
	"remount": {set: unix.MS_REMOUNT},
	"sync":    {set: unix.MS_SYNCHRONOUS}, "async": {clear: unix.MS_SYNCHRONOUS}, "dirsync": {set: unix.MS_DIRSYNC},
	// For mount(8), systemd and fuse, not for us.
	"defaults": {}, "auto": {}, "noauto": {}, "nofail": {}, "_netdev": {}, "user": {}, "nouser": {}, "users": {}, "owner": {}, "group": {},
	"default_permissions": {}, "comment": {},
}

// choose takes one option as it stands after -o.
func (o *mountOptions) choose(option string) error {
	name, arg, given := strings.Cut(option, "=")
	if bits, ok := systemOptions[name]; ok {
		o.place.Flags = o.place.Flags&^bits.clear | bits.set
		return nil
	}
	if name == "" || strings.HasPrefix(name, "x-") {
		return nil // others' too
	}
	i := slices.IndexFunc(ownOptions, func(own mountOption) bool { return own.name == name })
	switch {
	case i < 0 && o.sloppy:
		return nil
	case i < 0:
		return fmt.Errorf("there is no option %q", name)
	case given != (ownOptions[i].arg != ""):
		return fmt.Errorf("option %s: write %s", name, strings.TrimSuffix(name+"="+ownOptions[i].arg, "="))
	}
	if err := ownOptions[i].set(o, arg); err != nil {
		return fmt.Errorf("option %s: %w", name, err)
	}
	return nil
}

// addFlags adds -o, and every option of ours as a flag.
func (o *mountOptions) addFlags(f *pflag.FlagSet) {
	f.VarP(optionFlag{"OPTION,...", func(list string) error {
		options := strings.Split(list, ",")
		o.sloppy = o.sloppy || slices.Contains(options, "remount") // mount(8) adds what /proc/mounts shows
		for _, option := range options {
			if err := o.choose(option); err != nil {
				return err
			}
		}
		return nil
	}}, "options", "o", "any of the options below with _ for -, or of mount(8), as ro and noexec")
	for _, own := range ownOptions {
		flag := f.VarPF(optionFlag{own.arg, func(arg string) error { return own.set(o, arg) }}, strings.ReplaceAll(own.name, "_", "-"), "", own.usage)
		if own.arg == "" {
			flag.NoOptDefVal = "true"
		}
	}
}

// optionFlag is a flag that is carried out when it is read. It implements pflag.Value.
type optionFlag struct {
	arg string
	set func(string) error
}

func (f optionFlag) Set(s string) error {
	if f.arg == "" && s != "true" {
		return fmt.Errorf("it takes no value")
	}
	return f.set(s)
}

func (f optionFlag) String() string { return "" }

func (f optionFlag) Type() string {
	if f.arg == "" {
		return "bool"
	}
	return f.arg
}
