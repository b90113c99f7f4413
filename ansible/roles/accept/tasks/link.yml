---
- name: Listen on {{ bb_link.address }}
  burstbay.deploy.accept:
    task: listen
    arguments:
      link: "{{ bb_link }}"
  when: inventory_hostname == bb_link.server
  register: bb_listener

- name: Read from {{ bb_link.address }}
  burstbay.deploy.accept:
    task: measure
    arguments:
      link: "{{ bb_link }}"
      listener: "{{ hostvars[bb_link.server].bb_listener }}"
  when: inventory_hostname == bb_link.peer and bb_link.server in ansible_play_hosts
  register: bb_reader

- name: Keep the results
  ansible.builtin.set_fact:
    bb_result_links:
      rows: "{{ bb_result_links.rows | default([]) + bb_listener.rows | default([]) + bb_reader.rows | default([]) }}"
  when: inventory_hostname in [bb_link.server, bb_link.peer]
