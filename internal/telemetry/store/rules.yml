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
        annotations: {summary: 'Node {{ $labels.instance }} sends no metrics: it is down or cut off.'}
      - alert: BenchFSNoLeader
        expr: sum(last_over_time(benchfs_metadata_leader{job="benchfs"}[1m])) == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: 'No node leads the metadata: names cannot be changed.'}
      - alert: BenchFSDataUnreachable
        expr: max(last_over_time(benchfs_node_chains{job="benchfs",state="unreachable"}[1m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: 'No target that holds all of {{ $value }} chains answers: a part of the files cannot be read.'}
      - alert: BenchFSCopiesMissing
        expr: max(last_over_time(benchfs_node_chains{job="benchfs",state="short"}[1m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} chains have had fewer copies than they should for a quarter of an hour.'}
      - alert: BenchFSDiskNearlyFull
        expr: benchfs_chunkstore_used_bytes / benchfs_chunkstore_capacity_bytes > 0.85
        for: 10m
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.dir }} on node {{ $labels.instance }} is {{ $value | humanizePercentage }} full.'}
      - alert: BenchFSDiskSlow
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(benchfs_chunkstore_flush_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations: {summary: 'A disk of node {{ $labels.instance }} takes {{ $value | humanizeDuration }} to flush.'}
      - alert: BenchFSDataCorrupt
        expr: increase(benchfs_chunkstore_corrupt_sectors_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.dir }} on node {{ $labels.instance }} returned damaged data, which other copies replace. The disk may be about to fail.'}
      - alert: BenchFSMetricsLost
        expr: sum by (instance, code) (increase(benchfs_metrics_push_batches_total{code!="stored"}[15m])) > 0
        labels: {severity: warning}
        annotations: {summary: 'Metrics of node {{ $labels.instance }} were {{ $labels.code }}: a metrics store is away for too long, or refuses them.'}
      - alert: BenchFSMetricsStoreBehind
        expr: benchfs_metrics_push_waiting_batches > 30
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} batches of metrics of node {{ $labels.instance }} wait on its disk: a metrics store is away or too slow.'}
      - alert: BenchFSCertificateEnds
        expr: benchfs_node_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations: {summary: 'The certificate of node {{ $labels.instance }} for the {{ $labels.use }} is good for {{ $value | humanizeDuration }} more. benchfs tls issue makes another.'}
