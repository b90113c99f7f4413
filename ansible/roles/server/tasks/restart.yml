---
# One host runs this file for each server in turn, so a failure ends the sequence.
- name: Restart the server at full redundancy on {{ bb_host }}
  burstbay.deploy.server:
    node: "{{ hostvars[bb_host].bb.server.node }}"
    state: current
    digest: "{{ hostvars[bb_host].bb.server.digest }}"
  delegate_to: "{{ bb_host }}"
  any_errors_fatal: true
