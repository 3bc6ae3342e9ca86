# Runs inside the machine: three rails of 4 Mbit/s, each  aK -- saK [bridge] sbK -- bK  with soft-RoCE on aK and bK.
# Faults are made at the bridge's ports: sbK sends data to the receiver, saK acknowledgements and grants to the sender.
# Soft-RoCE knows only the first network namespace, so rules send packets over the wire though all addresses are ours.
ip=/usr/bin/ip
for scope in all default; do
    echo 1 >/proc/sys/net/ipv4/conf/$scope/accept_local
    echo 1 >/proc/sys/net/ipv4/conf/$scope/arp_ignore
    echo 0 >/proc/sys/net/ipv4/conf/$scope/rp_filter
done
$ip rule add pref 100 lookup local
$ip rule del pref 0

plug_in() { # NIC RAIL HOST
    $ip link add $1 up type veth peer name s$1
    $ip link set s$1 master bridge$2 up
    $ip address add 10.77.$2.$3/24 dev $1
    $ip route add 10.77.$2.0/24 dev $1 src 10.77.$2.$3 table 1$2$3
    $ip rule add pref 10 iif lo oif $1 lookup 1$2$3
    $ip rule add pref 11 iif lo from 10.77.$2.$3 lookup 1$2$3
    /usr/sbin/tc qdisc add dev s$1 root netem rate 4mbit
    rdma link add $1 type rxe netdev $1
}
for rail in 0 1 2; do
    $ip link add bridge$rail up type bridge
    plug_in a$rail $rail 1
    plug_in b$rail $rail 2
done
sleep 1
