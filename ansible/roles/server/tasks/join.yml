---
- name: Format the new servers
  burstbay.deploy.format:
    node: "{{ bb.server.node }}"
    replaces: "{{ bb_cluster.operation == 'replace_node' }}"
    reason: "{{ bb_prepared.reason }}"

- name: Start the new servers
  burstbay.deploy.server:
    node: "{{ bb.server.node }}"
    state: started

# A replacement receives its Raft vote only when the old node is ejected.
- name: Wait until they have joined
  burstbay.deploy.server:
    node: "{{ bb.server.node }}"
    state: "{{ 'serving' if bb_cluster.operation == 'replace_node' else 'joined' }}"
