---
- name: Survey the hosts
  burstbay.deploy.survey:
    key_paths: "{{ bb.survey.key_paths }}"
    server: "{{ bb.survey.server | default(omit) }}"
  register: bb_survey

# --limit must not hide the existing cluster or its keys. One host asks them, but not through
# run_once, under which an unreachable server would end the play.
- name: Survey the servers outside this play
  burstbay.deploy.survey:
    key_paths: "{{ bb_cluster.surveys[item].key_paths }}"
    server: "{{ bb_cluster.surveys[item].server | default(omit) }}"
  loop: >-
    {{ bb_cluster.surveys | reject('in', ansible_play_hosts_all) | list
       if inventory_hostname == ansible_play_hosts[0] else [] }}
  delegate_to: "{{ item }}"
  ignore_unreachable: true
  register: bb_peers

- name: Check that the hosts are ready
  burstbay.deploy.plan:
    cluster: "{{ bb_cluster }}"
    peers: "{{ hostvars[ansible_play_hosts[0]].bb_peers.results | default([]) }}"
  run_once: true
  register: bb_plan
