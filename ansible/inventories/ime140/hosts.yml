---
# Ten servers of the IME-140 class, their clients, and a host with Prometheus and Grafana.
# `node_number` is the last part of each of a server's addresses.
# With two servers in each rack, the loss of a rack costs an 8+2 group two blocks.
burstbay_servers:
  hosts:
    bb01.example.org:
      node_number: 11
      burstbay_domain: rack1
    bb02.example.org:
      node_number: 12
      burstbay_domain: rack1
    bb03.example.org:
      node_number: 13
      burstbay_domain: rack2
    bb04.example.org:
      node_number: 14
      burstbay_domain: rack2
    bb05.example.org:
      node_number: 15
      burstbay_domain: rack3
    bb06.example.org:
      node_number: 16
      burstbay_domain: rack3
    bb07.example.org:
      node_number: 17
      burstbay_domain: rack4
    bb08.example.org:
      node_number: 18
      burstbay_domain: rack4
    bb09.example.org:
      node_number: 19
      burstbay_domain: rack5
    bb10.example.org:
      node_number: 20
      burstbay_domain: rack5

burstbay_clients:
  hosts:
    login1.example.org:
    compute[001:016].example.org:

burstbay_monitoring:
  hosts:
    monitor.example.org:

# To stage the files of Slurm's jobs, list its hosts here and in burstbay_clients:
# burstbay_slurm:
#   hosts:
#     login1.example.org:
#       burstbay_slurm_controller: true
#     compute[001:016].example.org:
