scope: herd
name: witness
restapi: {listen: "[::1]:8008"}
raft:
  self_addr: "[::1]:2224"
  partner_addrs: ["[::1]:2222", "[::1]:2223"]
