---
- name: Survey
  ansible.builtin.import_role:
    name: burstbay.deploy.common
    tasks_from: survey

- name: Plan the steps
  burstbay.deploy.accept_plan:
    creates_cluster: "{{ bb_plan.creates_cluster }}"
  run_once: true
  register: bb_accept

- name: Check that the cluster holds no data
  burstbay.deploy.accept:
    task: require_empty
    arguments:
      node: "{{ bb.server.node }}"
  when: inventory_hostname == bb_accept.server and not bb_plan.creates_cluster
