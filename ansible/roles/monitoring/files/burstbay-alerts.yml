---
# Alert rules for Burstbay. The scrape job must be named "burstbay".
groups:
  - name: burstbay
    rules:
      - alert: BurstbayServerUnreachable
        expr: >-
          up{job="burstbay"} == 0
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "Burstbay server {{ $labels.instance }} does not answer"
          description: >-
            Check the host and `systemctl status bbd`. The cluster has less redundancy without it.
            If the scrape fails with status 401, give Prometheus the output of `bbd monitoring-token`.
      - alert: BurstbayServerNotServing
        expr: >-
          burstbay_serving == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Burstbay server {{ $labels.instance }} has no lease"
          description: >-
            The server runs, but cannot reach a majority of the voters. Check the network.
      - alert: BurstbayServerRestarting
        expr: >-
          changes(burstbay_incarnation[30m]) >= 3
        labels:
          severity: warning
        annotations:
          summary: "Burstbay server {{ $labels.instance }} restarts repeatedly"
          description: >-
            The server crashes or loses its lease. Read `journalctl -u bbd`.
      - alert: BurstbayNoLeader
        expr: >-
          max by (cluster_id) (burstbay_raft_is_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Burstbay cluster {{ $labels.cluster_id }} has no Raft leader"
          description: >-
            All service stops without a leader. Start the servers that are down.
      - alert: BurstbayClusterUnavailable
        expr: >-
          max by (cluster_id) (burstbay_cluster_health{state="unavailable"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Burstbay cluster {{ $labels.cluster_id }} cannot serve all data"
          description: >-
            Run `bbadm cluster status`.
      - alert: BurstbayClusterDegraded
        expr: >-
          max by (cluster_id) (burstbay_cluster_health{state="healthy"}) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Burstbay cluster {{ $labels.cluster_id }} lacks full redundancy"
          description: >-
            Run `bbadm cluster status`.
      - alert: BurstbayDataLost
        expr: >-
          sum by (cluster_id) (burstbay_impaired_groups{state="lost"}) > 0
        labels:
          severity: critical
        annotations:
          summary: "Burstbay cluster {{ $labels.cluster_id }} has lost data"
          description: >-
            `bbadm cluster lost` lists the affected files.
      - alert: BurstbayRebuildBlocked
        expr: >-
          sum by (cluster_id) (burstbay_impaired_groups{state="unplaceable"}) > 0
          or sum by (cluster_id) (burstbay_rebuild_no_space_blocks) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The rebuild of Burstbay cluster {{ $labels.cluster_id }} is blocked"
          description: >-
            Add nodes or devices, or sync and purge files.
      - alert: BurstbayBufferFull
        expr: >-
          max by (cluster_id, kind) (burstbay_cluster_warning{
          kind=~"buffer_full|slice_full|metadata_full|log_full"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Writers wait for space in Burstbay cluster {{ $labels.cluster_id }}"
          description: >-
            `bbadm usage` shows whose data is there, and `bbadm cluster status` shows paused syncs.
      - alert: BurstbayNoAuthentication
        expr: >-
          max by (cluster_id) (burstbay_cluster_warning{kind="no_authentication"}) == 1
        for: 15m
        labels:
          severity: info
        annotations:
          summary: "Burstbay cluster {{ $labels.cluster_id }} runs without authentication"
          description: >-
            Anyone who can connect can act as any user. Replace the method `none` with munge.
      # This rule matches every warning that has no rule of its own, so it also covers future ones.
      - alert: BurstbayClusterWarning
        expr: >-
          max by (cluster_id, kind) (burstbay_cluster_warning{
          kind!~"buffer_full|slice_full|metadata_full|log_full",
          kind!~"no_authentication|sync_paused"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Burstbay cluster {{ $labels.cluster_id }} has the warning {{ $labels.kind }}"
          description: >-
            `bbadm cluster status` shows the warning and its remedy.
      - alert: BurstbayDeviceFailed
        expr: >-
          burstbay_device_up == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Device {{ $labels.device }} of {{ $labels.instance }} has failed"
          description: >-
            Run `bbadm device replace` or `bbadm device remove`.
      - alert: BurstbayDeviceSmartWarning
        expr: >-
          burstbay_device_critical_warning > 0 or burstbay_device_wear_ratio >= 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Device {{ $labels.device }} of {{ $labels.instance }} is likely to fail"
          description: >-
            `bbadm cluster status --devices` shows its SMART data. Plan its replacement.
      - alert: BurstbayCorruptBlocks
        expr: >-
          increase(burstbay_device_corrupt_blocks_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Device {{ $labels.device }} of {{ $labels.instance }} returned corrupt data"
          description: >-
            Burstbay repairs the blocks. Replace the device if this repeats.
      - alert: BurstbayNodeImpaired
        expr: >-
          burstbay_cluster_impaired_nodes > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A server is partly broken ({{ $labels.cause }})"
          description: >-
            Other servers do its work. bbadm health names the server and the remedy.
      - alert: BurstbayBackingFileSystemDown
        expr: >-
          burstbay_bfs_up == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot use the backing file system"
          description: >-
            Syncs and namespace operations fail or wait. Check the mount.
      - alert: BurstbaySyncPaused
        expr: >-
          sum by (cluster_id) (burstbay_auto_sync_paused_files) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Automatic syncs fail in Burstbay cluster {{ $labels.cluster_id }}"
          description: >-
            `bbadm cluster status` shows the errors. The data stays in the buffer.
      - alert: BurstbayServerNotFenced
        expr: >-
          max by (cluster_id) (burstbay_cluster_blocked_operations) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "A failed server blocks files in Burstbay cluster {{ $labels.cluster_id }}"
          description: >-
            `bbadm health` names the node and the remedy.
      - alert: BurstbayStrandedFiles
        expr: >-
          sum by (cluster_id) (burstbay_stranded_files) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Burstbay cluster {{ $labels.cluster_id }} holds stranded files"
          description: >-
            Run `bbadm data list`, then recover or discard them.
      - alert: BurstbayErrorLogged
        expr: >-
          increase(burstbay_log_messages_total{level="error"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Burstbay server {{ $labels.instance }} has logged an error"
          description: >-
            Read `journalctl -u bbd -p err`.
