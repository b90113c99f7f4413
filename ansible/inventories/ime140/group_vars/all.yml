---
# By default, munge authenticates all hosts, TCP is encrypted, and the clients pin the servers' key.

# The hosts install Burstbay from their repositories. To use the output of `./x dist` instead:
# burstbay_package_directory: /srv/burstbay/dist

# The hosts keep their munge key, and a host without one receives a copy. To supply it instead:
# burstbay_munge_key_file: "{{ inventory_dir }}/munge.key"

# To divide the servers among several compute clusters, give each group of servers and its clients
# one slice, in that group's variables:
# burstbay_slice: 1

# Soft limits on the data that Unix groups hold in the buffer:
# burstbay_quotas:
#   climate: 20TiB
#   "4242": 500GB

# Limits on rates, and weights:
# burstbay_qos_rules:
#   - {cluster: true, bfs_bandwidth: 40GB/s}
#   - {default_user: true, operations: 50k}
