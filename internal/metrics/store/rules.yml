# Rules that every BenchFS cluster evaluates. Any node serves this file at /status/rules.
# TestBuiltinAlerts in test/e2e causes the fault of every rule; add a new rule there too.
groups:
  - name: benchfs
    interval: 15s
    rules:
      - record: instance_method:benchfs_rpc_request_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (instance, method, le) (rate(benchfs_rpc_request_seconds_bucket[5m])))
      - record: instance:benchfs_chunkstore_read_bytes:rate1m
        expr: |
          sum by (instance) (rate(benchfs_chunkstore_read_bytes_total[1m])
            or label_replace(rate(benchfs_chunkstore_local_read_bytes_total[1m]), "path", "local", "", ""))
      - record: instance:benchfs_chunkstore_write_bytes:rate1m
        expr: sum by (instance) (rate(benchfs_chunkstore_write_bytes_total[1m]))

      - alert: BenchFSNodeDown
        expr: up{job="benchfs"} == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: 'Node {{ $labels.instance }} is down or unreachable.'}
      - alert: BenchFSNoLeader
        expr: benchfs_cluster_has_leader{job="benchfs"} == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: 'The metadata service has no Raft leader: metadata writes are blocked.'}
      - alert: BenchFSDataUnreachable
        # The last report of a node that is down is out of date.
        expr: max(benchfs_node_chains{job="benchfs",state="unreachable"} unless on (instance) up{job="benchfs"} == 0) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: '{{ $value }} placement groups have no reachable up-to-date replica: some files are unreadable.'}
      - alert: BenchFSUnderReplicated
        expr: max(benchfs_node_chains{job="benchfs",state="degraded"} unless on (instance) up{job="benchfs"} == 0) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} placement groups have been degraded (missing replicas) for 15 minutes.'}
      - alert: BenchFSDiskNearlyFull
        # The second condition is for a disk that others have filled, on which little is used.
        expr: |
          benchfs_chunkstore_used_bytes / benchfs_chunkstore_capacity_bytes > 0.85
            or 1 - benchfs_chunkstore_free_bytes / benchfs_chunkstore_limit_bytes > 0.95
        for: 10m
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.dir }} on node {{ $labels.instance }} is {{ $value | humanizePercentage }} full.'}
      - alert: BenchFSDiskSlow
        expr: histogram_quantile(0.9, sum by (instance, dir, le) (rate(benchfs_chunkstore_flush_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations: {summary: 'p90 flush latency of {{ $labels.dir }} on node {{ $labels.instance }} is {{ $value | humanizeDuration }}.'}
      - alert: BenchFSDiskHung
        expr: benchfs_chunkstore_hung == 1
        labels: {severity: critical}
        annotations: {summary: 'The disk of {{ $labels.dir }} on node {{ $labels.instance }} is hung. Its target is offline.'}
      - alert: BenchFSDataCorrupt
        expr: increase(benchfs_chunkstore_corrupt_sectors_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.dir }} on node {{ $labels.instance }} returned corrupt data, which is repaired from other replicas. The disk may be failing.'}
      - alert: BenchFSChangesLost
        expr: max(increase(benchfs_cluster_lost_changes_total[1h])) > 0
        labels: {severity: critical}
        annotations: {summary: 'A mount has lost writes or other changes that had succeeded for a program. Run benchfs events for details.'}
      - alert: BenchFSClientTimedOut
        expr: max(increase(benchfs_cluster_client_timeouts_total[1h])) > 0
        labels: {severity: critical}
        annotations: {summary: 'A mount or another writer has timed out. If a program there was writing, it may have lost changes. Run benchfs events for details.'}
      - alert: BenchFSMetricsLost
        expr: sum by (instance, code) (increase(benchfs_metrics_push_batches_total{code!="stored"}[15m])) > 0
        labels: {severity: warning}
        annotations: {summary: 'Node {{ $labels.instance }} lost metric batches ({{ $labels.code }}): a metrics store was down for too long or rejected them.'}
      - alert: BenchFSMetricsStoreLagging
        expr: benchfs_metrics_push_waiting_batches > 30
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} metric batches are spooled on node {{ $labels.instance }}: a metrics store is down or too slow.'}
      - alert: BenchFSMetricsStoreDown
        expr: benchfs_metrics_store_up == 0 unless on (instance) up{job="benchfs"} == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: 'The metrics store of node {{ $labels.instance }} is not running. See /healthz of the node for the reason.'}
      - alert: BenchFSMetricsStoreRestarting
        expr: increase(benchfs_metrics_store_restarts_total[15m]) > 0
        labels: {severity: warning}
        annotations: {summary: 'The metrics store of node {{ $labels.instance }} was restarted ({{ $labels.reason }}). File service is not affected.'}
      - alert: BenchFSSamplesRejected
        expr: increase(benchfs_metrics_rejected_total{reason=~"series|series_bytes|labels|label_bytes|item_bytes|request_bytes|disk"}[15m]) > 0
        labels: {severity: warning}
        annotations: {summary: 'The metrics store of node {{ $labels.instance }} rejected samples that exceed a limit ({{ $labels.reason }}).'}
      - alert: BenchFSCertificateExpiring
        expr: benchfs_node_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations: {summary: 'The {{ $labels.use }} certificate of node {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Renew it with benchfs tls issue.'}
