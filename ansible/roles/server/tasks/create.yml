---
# The survey cannot read a log on a `pci` device, so only now is it certain that no cluster exists.
- name: Check that no server belongs to a cluster
  ansible.builtin.assert:
    that:
      - bb_missing | length == 0
      - bb_members | length == 0
    fail_msg: >-
      No cluster was created.
      {{ 'These servers have failed: ' ~ bb_missing | join(', ') ~ '.' if bb_missing else
         'These servers are formatted, so the backing file system is probably not mounted: ' ~ bb_members | join(', ') ~ '.' }}
    quiet: true
  vars:
    bb_missing: "{{ bb_cluster.listen | reject('in', ansible_play_hosts) | list }}"
    # The founder is left to `bbd format`, which repeats an interrupted format and refuses a member.
    bb_members: >-
      {{ ansible_play_hosts | reject('eq', bb_cluster.founder) | map('extract', hostvars)
         | selectattr('bb_prepared.formatted') | map(attribute='inventory_hostname') | list }}
  run_once: true

- name: Format the first server
  burstbay.deploy.format:
    node: "{{ bb.server.node }}"
    founder_config: "{{ bb.server.founder_config }}"
  when: inventory_hostname == bb_cluster.founder
  any_errors_fatal: true
