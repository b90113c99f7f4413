---
# A server that restarts itself runs the installed program, so its rails must be trusted and its
# method written before the new one arrives.
- name: Prepare the host
  ansible.builtin.import_tasks: prepare.yml

- name: Upgrade the packages
  burstbay.deploy.packages:
    wanted: "{{ bb.packages }}"
    upgrade: true
  when: bb.install
  register: bb_upgrade
