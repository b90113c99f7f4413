---
- name: Validate the inventory
  burstbay.deploy.validate:
    operation: "{{ bb_operation | default('deploy') }}"
  run_once: true
  register: bb_cluster

- name: Derive the settings of each host
  burstbay.deploy.settings:
    cluster: "{{ bb_cluster }}"
  register: bb
