# A managed job on spot machines, which continues from $BUCKET/run after each preemption. The working directory holds
# train.py and BenchFS's wheel. This task has not been run under SkyPilot itself.
#
#     sky jobs launch --env BUCKET=s3://bucket --secret BENCHFS_JOB_SECRET="$(openssl rand -hex 32)" task.yaml
num_nodes: 3
resources:
  use_spot: true
  job_recovery: {recover_on_exit_codes: [75]} # the status of an interrupted job
workdir: .
envs: {BUCKET: null}
secrets: {BENCHFS_JOB_SECRET: null}
setup: |
  pip install torch ./benchfs-*.whl
  benchfs doctor --check fuse
run: |
  first=$(echo "$SKYPILOT_NODE_IPS" | head -n 1)
  exec benchfs run --node-rank "$SKYPILOT_NODE_RANK" --nodes "$SKYPILOT_NUM_NODES" --rendezvous "$first" \
    --mount "${TMPDIR:-/tmp}/fs" --attach "$BUCKET/samples:/data" --drain "$BUCKET/run:/out" -- python3 train.py
