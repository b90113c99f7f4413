---
# A playbook of this collection has already run the first two steps, for all its hosts.
- name: Read the inventory
  ansible.builtin.include_tasks: inventory.yml
  when: bb is not defined

- name: Survey
  ansible.builtin.include_tasks: survey.yml
  when: bb_plan is not defined

# The keys come first, because Debian's munge package would create a different one on each host.
- name: Distribute the keys
  ansible.builtin.include_tasks: key.yml
  loop: "{{ bb_plan.transfers }}"
  loop_control:
    loop_var: bb_key
    label: "{{ bb_key.name }}"

- name: Install the packages
  burstbay.deploy.packages:
    wanted: "{{ bb.packages }}"
  when: bb.install
  register: bb_packages

- name: Start munge
  ansible.builtin.systemd:
    name: munge.service
    state: started
    enabled: true
  when:
    - "'munge' in bb.survey.key_paths"
    - not (ansible_check_mode and bb_packages is changed)
