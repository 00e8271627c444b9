// Package launch starts a cluster on the nodes of an allocation, either for one command ([Job]) or until it is stopped
// ([Service]).
//
// # The problem
//
// A job's results exist only on its nodes until they are staged out, and that must happen at the worst moment. At a
// time limit or after scancel, Slurm sends SIGTERM to the job's processes, starts no new ones, and soon sends SIGKILL.
// It may kill 'benchfs run' itself first. Before that, any process can die and any host can fall silent for minutes.
// The user has no root, and no service on the nodes that could help.
//
// # The processes
//
//	coordinator   'benchfs run' or 'up', on the launching host (type group)
//	  reaper      the parent of the command, and of its orphans (package process)
//	  launcher    one srun for all nodes (package spawn), or one ssh for each; absent for local nodes
//	    agent     serves the coordinator's requests (package agent)
//	      daemon  benchfsd; restarted if it exits
//	      mount   never restarted; its end fails the job
//
// The coordinator sends a plan to each agent's standard input, and reads the agent's address from its output. All else
// goes over HTTPS, so a job needs neither of those streams once it has begun. The coordinator pings the agents. Each
// agent watches the coordinator's liveness port, to distinguish its death from a suspension or an outage.
//
// A scheduler can instead start an instance of 'benchfs run' on each node ([Job.RunInstance]). Rank 0 is then the
// coordinator, and each instance is the launcher of its own node, and runs the command there.
//
// # Takeover
//
// An agent is armed while it knows of results that await stage-out. If the coordinator is lost then, three of the
// agents, the candidates, try in turn to replace it. A candidate claims the job by pinging all agents (claim.go). If a
// majority admits it and none refuses, it becomes the successor, which is the new coordinator (takeover.go). If it
// finds no majority, it withdraws, and stays only if it has reached another candidate. The other agents stay for as
// long as a candidate responds (agent/succession.go).
//
// A rank is always the number of an instance. An agent that has died is relaunched by the coordinator, which is not a
// takeover.
//
// # The packages
//
// This package is the coordinator. Each of the others imports only those that follow it here:
//
//	rendezvous  joins the instances that a scheduler has started
//	agent       manages one node
//	spawn       starts agents locally, with ssh or with srun
//	nodedir     a node's directory on the scratch drives
//	control     the messages between all of them, and liveness
//	process     runs the command, and ends what it has left
//
// # Invariants
//
//   - A job succeeds only if every mount has confirmed its final commit, and every result that the job has closed is
//     at its destination.
//   - A job whose command was told to stop, or that has lost a node before the end of its stage-out, does not succeed
//     (lifecycle.go). With instances, that holds until rank 0 has decided the job's status.
//   - However the command ends, the last round runs. From the moment at which the job fails or is terminated, rounds
//     keep what they replace. No state from after the death or removal of a mount is published.
//   - From the start of the command until the coordinator says otherwise, an agent does not remove data that is to be
//     staged out. In doubt it keeps the data for 'run --salvage'.
//   - Termination signals do not end a job's agent, daemon or mount. The latter two end when a pipe from the agent
//     is closed, so they do not outlive the agent.
//   - A job's processes never write to the directory underneath the mount, where their output would be lost unnoticed.
//     A dead mount stays in place until they have been killed.
//   - An agent serves one coordinator at a time, and a new coordinator needs a majority of the agents. A coordinator
//     that finds itself replaced stops no node, unless it has saved all results (resign.go).
//   - A candidate that reaches an unarmed agent does not stage out. 'benchfs run' waits until it has disarmed half of
//     the agents, unless they are gone or stay unreachable. Each majority then knows that the results are saved.
//   - A request that is retried is idempotent, also if the agent that first received it has been relaunched.
//
// # Outline of a job
//
//  1. Check the arguments (prepare.go), before anything is started.
//  2. Launch the agents, choose a network (survey.go), and start the daemons (group.start) and the mounts.
//  3. Lock the destinations (outputs.go), stage in, restore and attach. Then arm the agents: give them what they need
//     to stage out alone (control.Takeover).
//  4. Run the command, while caches are filled and drains copy results (execution.go, background.go).
//  5. Wait for the processes that it has left, finalize the mounts (finalize.go), and stage out, which is
//     the last round of the drains too.
//  6. Disarm the agents, and only then have them remove the data (group.stop).
//
// If the coordinator dies after step 3, an agent performs steps 5 and 6 (takeover.go). A service stops after the
// daemons of step 2: its agents exit, and leave them running without supervision.
//
// docs/decisions/0019-job-agents.md lists the costs of this design.
package launch
