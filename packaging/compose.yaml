# Two linked datacenters for a trial; docs/containers.md has the commands. Each has a network of its own, and only the servers share one.
# The volume holds the keys and tokens of both, which a real federation keeps apart.
name: causeway

x-causeway: &causeway
  image: ${CAUSEWAY_IMAGE:-causeway}
  pull_policy: never
  working_dir: /var/lib/causeway
  volumes: ["files:/var/lib/causeway"]

x-server: &server
  <<: *causeway
  restart: unless-stopped
  sysctls: { net.ipv4.ip_unprivileged_port_start: 0 }
  healthcheck:
    test: [CMD, /usr/bin/causeway, kv, get, -keys, -datacenter=dc2]
    interval: 2s
    retries: 30

services:
  setup:
    <<: *causeway
    profiles: [manual]
    network_mode: none
    command: [federation, create, dc1=172.30.0.11, dc2=172.30.0.12]

  dc1:
    <<: *server
    command:
      - agent
      - -config-dir=dc1
      - -node=dc1-server
      - -advertise=172.30.1.2
      - -dns-port=53
      - -hcl=addresses { dns = "127.0.0.1 172.30.1.2" }
      - -hcl=listeners { service = "web.service.dc2" address = "172.30.1.2:8080" allow_from = ["172.30.1.0/24"] }
    environment:
      CONSUL_HTTP_ADDR: https://127.0.0.1:8501
      CONSUL_TLS_SERVER_NAME: server.dc1.consul
      CONSUL_CACERT: dc1/consul-agent-ca.pem
      CONSUL_CLIENT_CERT: dc1/dc1-cli-consul-0.pem
      CONSUL_CLIENT_KEY: dc1/dc1-cli-consul-0-key.pem
      CONSUL_HTTP_TOKEN_FILE: dc1/token
    networks:
      wan: { ipv4_address: 172.30.0.11 }
      dc1: { ipv4_address: 172.30.1.2 }

  dc2:
    <<: *server
    command:
      - agent
      - -config-dir=dc2
      - -node=dc2-server
      - -advertise=172.30.2.2
      - -hcl=exports { to = "dc1" services = ["web"] operations = ["connect"] listeners = true networks = ["172.30.2.0/24"] }
    environment:
      CONSUL_HTTP_ADDR: https://127.0.0.1:8501
      CONSUL_TLS_SERVER_NAME: server.dc2.consul
      CONSUL_CACERT: dc2/consul-agent-ca.pem
      CONSUL_CLIENT_CERT: dc2/dc2-cli-consul-0.pem
      CONSUL_CLIENT_KEY: dc2/dc2-cli-consul-0-key.pem
      CONSUL_HTTP_TOKEN_FILE: dc2/token
    networks:
      wan: { ipv4_address: 172.30.0.12 }
      dc2: { ipv4_address: 172.30.2.2 }

  web:
    image: busybox:stable
    init: true
    working_dir: /tmp
    command: [sh, -c, "echo hello from dc2 >index.html && exec busybox httpd -f -p 8080"]
    networks:
      dc2: { ipv4_address: 172.30.2.3 }

  client:
    image: busybox:stable
    profiles: [manual]
    command: [busybox, wget, -qO-, "http://web.service.dc2.consul:8080"]
    dns: [172.30.1.2]
    networks:
      dc1: { ipv4_address: 172.30.1.3 }

networks:
  wan: { ipam: { config: [{ subnet: 172.30.0.0/24 }] } }
  dc1: { ipam: { config: [{ subnet: 172.30.1.0/24 }] } }
  dc2: { ipam: { config: [{ subnet: 172.30.2.0/24 }] } }

volumes:
  files:
