network:
  ethernets:
    eth0: {}
  bridges:
    br0:
      interfaces: [eth0]
      macaddress: "02:00:00:00:00:10"
      parameters: {stp: false}
      dhcp4: true
