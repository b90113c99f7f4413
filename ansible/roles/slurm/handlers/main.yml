---
- name: Reload systemd
  ansible.builtin.systemd:
    daemon_reload: true
  when: not ansible_check_mode

- name: Ask whether slurmctld runs
  ansible.builtin.systemd:
    name: slurmctld.service
  when: bb.slurm_controller and not ansible_check_mode
  register: bb_slurmctld
  listen: Apply slurm.conf

# slurmctld loads its plugins only when it starts. Running jobs continue.
- name: Restart slurmctld
  ansible.builtin.systemd:
    name: slurmctld.service
    state: restarted
  when: bb_slurmctld.status.ActiveState | default('') == 'active'
  listen: Apply slurm.conf

- name: Make the compute nodes read slurm.conf
  ansible.builtin.command: scontrol reconfigure
  environment: "{{ {'SLURM_CONF': bb.slurm_config} | combine(bb.slurm_environment) }}"
  when: bb_slurmctld.status.ActiveState | default('') == 'active'
  register: bb_reconfigured
  until: bb_reconfigured is succeeded
  retries: 12
  changed_when: true
  listen: Apply slurm.conf
