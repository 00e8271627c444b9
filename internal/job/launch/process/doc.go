// Package process runs a job's command, passes signals on to it, and finds and ends the processes that it leaves. It
// also has what the other parts of a job need to know about processes and shells.
package process
