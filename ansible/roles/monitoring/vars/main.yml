---
bb_directory: "{{ bb.prometheus_config | dirname }}/burstbay"
