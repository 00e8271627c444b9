# Rules that every BenchFS cluster evaluates.
groups:
  - name: benchfs
    interval: 15s
    rules:
      - record: instance_method:benchfs_rpc_request_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (instance, method, le) (rate(benchfs_rpc_request_seconds_bucket[5m])))
      - record: instance:benchfs_chunkstore_read_bytes:rate1m
        expr: sum by (instance) (rate(benchfs_chunkstore_read_bytes_total[1m]))
      - record: instance:benchfs_chunkstore_write_bytes:rate1m
        expr: sum by (instance) (rate(benchfs_chunkstore_write_bytes_total[1m]))

      - alert: BenchFSNodeDown
        expr: |
          max by (instance) (last_over_time(benchfs_build_info{job="benchfs"}[1h]))
            unless max by (instance) (last_over_time(benchfs_build_info{job="benchfs"}[1m]))
        for: 1m
        labels: {severity: critical}
        annotations: {summary: 'Node {{ $labels.instance }} has stopped reporting metrics: it is down or unreachable.'}
      - alert: BenchFSNoLeader
        expr: sum(last_over_time(benchfs_metadata_leader{job="benchfs"}[1m])) == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: 'The metadata service has no Raft leader: metadata writes are blocked.'}
      - alert: BenchFSDataUnreachable
        expr: max(last_over_time(benchfs_node_chains{job="benchfs",state="unreachable"}[1m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: '{{ $value }} placement groups have no reachable up-to-date replica: some files are unreadable.'}
      - alert: BenchFSUnderReplicated
        expr: max(last_over_time(benchfs_node_chains{job="benchfs",state="degraded"}[1m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} placement groups have been degraded (missing replicas) for 15 minutes.'}
      - alert: BenchFSDiskNearlyFull
        expr: benchfs_chunkstore_used_bytes / benchfs_chunkstore_capacity_bytes > 0.85
        for: 10m
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.dir }} on node {{ $labels.instance }} is {{ $value | humanizePercentage }} full.'}
      - alert: BenchFSDiskSlow
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(benchfs_chunkstore_flush_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations: {summary: 'p90 disk flush latency on node {{ $labels.instance }} is {{ $value | humanizeDuration }}.'}
      - alert: BenchFSDataCorrupt
        expr: increase(benchfs_chunkstore_corrupt_sectors_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.dir }} on node {{ $labels.instance }} returned corrupt data, which is repaired from other replicas. The disk may be failing.'}
      - alert: BenchFSMetricsLost
        expr: sum by (instance, code) (increase(benchfs_metrics_push_batches_total{code!="stored"}[15m])) > 0
        labels: {severity: warning}
        annotations: {summary: 'Node {{ $labels.instance }} lost metric batches ({{ $labels.code }}): a metrics store was down for too long or rejected them.'}
      - alert: BenchFSMetricsStoreLagging
        expr: benchfs_metrics_push_waiting_batches > 30
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} metric batches are spooled on node {{ $labels.instance }}: a metrics store is down or too slow.'}
      - alert: BenchFSCertificateExpiring
        expr: benchfs_node_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations: {summary: 'The {{ $labels.use }} certificate of node {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Renew it with benchfs tls issue.'}
