---
bb_directory: "{{ bb.prometheus_config | dirname }}/burstbay"
# The servers that have been configured in this run, and thus have the newest programs and key.
bb_prepared_servers: >-
  {{ bb_cluster.listen | map('extract', hostvars) | selectattr('bb_prepared.formatted', 'defined')
     | map(attribute='inventory_hostname') | list }}
bb_token_path: "{{ bb_directory ~ '/token' if bb_token_file.exists | default(false) else '' }}"
