# Runs shell commands at once, each on a host of its own, and fails if one of them does. Host N is 192.0.2.N.
# Start it in a new network namespace, which holds the bridge that is the only link between the hosts.
set -eu

ip link add switch type bridge
ip link set switch up

number=0
hosts=
for command; do
    number=$((number + 1))
    unshare --net sh -euc '
        ip link set lo up
        ip link add wire type veth peer name "port$1" netns "$2"
        nsenter --target "$2" --net ip link set "port$1" master switch up
        ip address add "192.0.2.$1/24" dev wire
        ip link set wire up
        GLOO_SOCKET_IFNAME=wire sh -c "$3"' sh "$number" $$ "$command" &
    hosts="$hosts $!"
done

status=0
for host in $hosts; do
    wait "$host" || status=$?
done
exit "$status"
