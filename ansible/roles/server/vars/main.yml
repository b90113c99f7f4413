---
# Whether the host is formatted, once the cluster exists.
bb_is_member: "{{ bb_prepared.formatted or (bb_plan.creates_cluster and inventory_hostname == bb_cluster.founder) }}"
