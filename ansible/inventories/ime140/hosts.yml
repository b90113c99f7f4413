---
# Ten servers of the IME-140 class, their clients, and a host with Prometheus and Grafana.
# `node_number` is the last part of each of a server's addresses.
burstbay_servers:
  hosts:
    bb01.example.org:
      node_number: 11
    bb02.example.org:
      node_number: 12
    bb03.example.org:
      node_number: 13
    bb04.example.org:
      node_number: 14
    bb05.example.org:
      node_number: 15
    bb06.example.org:
      node_number: 16
    bb07.example.org:
      node_number: 17
    bb08.example.org:
      node_number: 18
    bb09.example.org:
      node_number: 19
    bb10.example.org:
      node_number: 20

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
