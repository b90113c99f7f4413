---
# For `promtool test rules`. Each series is healthy for 20 minutes, and then shows its fault.
rule_files:
  - ../../../../ansible/roles/monitoring/files/burstbay-alerts.yml
tests:
  - interval: 1m
    input_series:
      - series: 'up{job="burstbay",instance="n1"}'
        values: '1x20 0x30'
      - series: 'burstbay_serving{cluster_id="c",instance="n1"}'
        values: '1x20 0x30'
      - series: 'burstbay_incarnation{cluster_id="c",instance="n1"}'
        values: '1x20 2+1x30'
      - series: 'burstbay_raft_is_leader{cluster_id="c",instance="n1"}'
        values: '1x20 0x30'
      - series: 'burstbay_cluster_health{cluster_id="c",instance="n1",state="unavailable"}'
        values: '0x20 1x30'
      - series: 'burstbay_cluster_health{cluster_id="c",instance="n1",state="healthy"}'
        values: '1x20 0x30'
      - series: 'burstbay_impaired_groups{cluster_id="c",instance="n1",state="lost"}'
        values: '0x20 2x30'
      - series: 'burstbay_rebuild_no_space_blocks{cluster_id="c",instance="n1"}'
        values: '0x20 2x30'
      - series: 'burstbay_cluster_warning{cluster_id="c",instance="n1",kind="buffer_full"}'
        values: '_x20 1x30'
      - series: 'burstbay_cluster_warning{cluster_id="c",instance="n1",kind="no_authentication"}'
        values: '_x20 1x30'
      - series: 'burstbay_cluster_warning{cluster_id="c",instance="n1",kind="pins_fill_space"}'
        values: '_x20 1x30'
      - series: 'burstbay_device_up{cluster_id="c",instance="n1",device="1"}'
        values: '1x20 0x30'
      - series: 'burstbay_device_wear_ratio{cluster_id="c",instance="n1",device="1"}'
        values: '0.5x20 0.95x30'
      - series: 'burstbay_device_corrupt_blocks_total{cluster_id="c",instance="n1",device="1"}'
        values: '0x20 1x30'
      - series: 'burstbay_cluster_impaired_nodes{cluster_id="c",instance="n1",cause="link"}'
        values: '0x20 1x30'
      - series: 'burstbay_bfs_up{cluster_id="c",instance="n1"}'
        values: '1x20 0x30'
      - series: 'burstbay_auto_sync_paused_files{cluster_id="c",instance="n1"}'
        values: '0x20 1x30'
      - series: 'burstbay_cluster_blocked_operations{cluster_id="c",instance="n1"}'
        values: '0x20 1x30'
      - series: 'burstbay_stranded_files{cluster_id="c",instance="n1"}'
        values: '0x20 1x30'
      - series: 'burstbay_log_messages_total{cluster_id="c",instance="n1",level="error"}'
        values: '0x20 1+1x30'
    promql_expr_test:
      - expr: ALERTS
        eval_time: 19m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="BurstbayServerUnreachable"}', value: 1}
          - {labels: '{alertname="BurstbayServerNotServing"}', value: 1}
          - {labels: '{alertname="BurstbayServerRestarting"}', value: 1}
          - {labels: '{alertname="BurstbayNoLeader"}', value: 1}
          - {labels: '{alertname="BurstbayClusterUnavailable"}', value: 1}
          - {labels: '{alertname="BurstbayClusterDegraded"}', value: 1}
          - {labels: '{alertname="BurstbayDataLost"}', value: 1}
          - {labels: '{alertname="BurstbayRebuildBlocked"}', value: 1}
          - {labels: '{alertname="BurstbayBufferFull"}', value: 1}
          - {labels: '{alertname="BurstbayNoAuthentication"}', value: 1}
          - {labels: '{alertname="BurstbayClusterWarning"}', value: 1}
          - {labels: '{alertname="BurstbayDeviceFailed"}', value: 1}
          - {labels: '{alertname="BurstbayDeviceSmartWarning"}', value: 1}
          - {labels: '{alertname="BurstbayCorruptBlocks"}', value: 1}
          - {labels: '{alertname="BurstbayNodeImpaired"}', value: 1}
          - {labels: '{alertname="BurstbayBackingFileSystemDown"}', value: 1}
          - {labels: '{alertname="BurstbaySyncPaused"}', value: 1}
          - {labels: '{alertname="BurstbayServerNotFenced"}', value: 1}
          - {labels: '{alertname="BurstbayStrandedFiles"}', value: 1}
          - {labels: '{alertname="BurstbayErrorLogged"}', value: 1}
