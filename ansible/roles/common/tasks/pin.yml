---
- name: Derive the servers' public key
  burstbay.deploy.identity:
    config: "{{ bb.server.config }}"
  when: bb.server is not none
  register: bb_identity

- name: Decide whether the hosts can pin it
  burstbay.deploy.pin:
    cluster: "{{ bb_cluster }}"
    surveyed: "{{ bb_plan.identities }}"
  run_once: true
  register: bb_pin
