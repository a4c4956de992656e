# All files of this directory are read, .json and .hcl, with Consul's keys. `causeway validate /etc/causeway` checks them,
# `causeway reference config` prints every key.
data_dir = "/var/lib/causeway"

# The servers of a datacenter, three or five of them:
# server = true
# bootstrap_expect = 3

# All of its machines, with the address of a server or two:
# datacenter = "dc1"
# retry_join = ["10.1.0.1", "10.1.0.2"]
