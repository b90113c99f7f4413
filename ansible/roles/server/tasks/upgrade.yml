---
# A server that restarts itself runs the installed program, so its rails must be trusted and its
# method written before the new one arrives.
- name: Derive the configuration
  ansible.builtin.import_role:
    name: burstbay.deploy.common
    tasks_from: configuration

- name: Prepare the host
  ansible.builtin.import_tasks: prepare.yml

- name: Install the new programs
  ansible.builtin.import_role:
    name: burstbay.deploy.common
    tasks_from: upgrade
