---
burstbay_mount_point: /mnt/bb
burstbay_client_settings:
  net_if: ib0-verbs,ib1-verbs
