---
- name: Derive the configuration for the installed programs
  burstbay.deploy.configuration:
    cluster: "{{ bb_cluster }}"
    server_key: "{{ bb_pin.server_key }}"
  register: bb
