#!/usr/bin/env bash
# Avahi 0.8 with nss-mdns 0.15.1, from Debian 12: a name that has no IPv6 address takes 5 s to look up,
# although its owner denies that address at once, with the NSEC record of RFC 6762, section 6.1.
#
# This affects the module `mdns_minimal`, which asks for both families. Only an AAAA record ends the
# wait, and an IPv4-mapped address will do. The script needs root for its namespaces. Seen:
#
#   A and NSEC: 192.0.2.2 after 5 s
#   A and AAAA: 192.0.2.2 ::ffff:192.0.2.2 after 0 s
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq {avahi-daemon,libavahi-core7,libavahi-common3}='0.8-10*' libnss-mdns=0.15.1-3 libdaemon0 libdbus-1-3 2>/dev/null
for package in *.deb; do dpkg --extract "$package" root; done
cat >owner.py <<'P'
import socket, struct, sys
name = b"\7printer\5local\0"
def record(kind, data):
    return name + struct.pack("!HHIH", kind, 0x8001, 120, len(data)) + data
ipv4 = socket.inet_aton("192.0.2.2")
second = {"NSEC": record(47, name + b"\0\1\x40"), "AAAA": record(28, bytes(10) + b"\xff\xff" + ipv4)}
response = struct.pack("!6H", 0, 0x8400, 0, 2, 0, 0) + record(1, ipv4) + second[sys.argv[1]]
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", 5353))
udp.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton("224.0.0.251") + ipv4)
udp.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, ipv4)
udp.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
open("/run/listening", "w").close()
while True:
    packet = udp.recv(9000)
    if packet[2] < 0x80 and name in packet:
        udp.sendto(response, ("224.0.0.251", 5353))
P
cat >client.py <<'P'
import socket, sys, time
began = time.monotonic()
found = {entry[4][0] for entry in socket.getaddrinfo("printer.local", 80)}
print(f"A and {sys.argv[1]}:", *sorted(found), f"after {int(time.monotonic() - began)} s")
P
cat >inside.sh <<'S'
mount -t tmpfs none /run
# The daemon looks up its user even if it stays root.
echo avahi:x:0:0::/: >passwd
echo avahi:x:0: >group
echo 'hosts: mdns_minimal' >nsswitch.conf
for file in passwd group nsswitch.conf; do mount --bind $file /etc/$file; done
ip netns add owner
ip link add lan up type veth peer name lan netns owner
ip address add 192.0.2.1/24 dev lan
ip -n owner address add 192.0.2.2/24 dev lan
ip -n owner link set lan up
ip netns exec owner python3 owner.py "$1" &
printf '[server]\nenable-dbus=no\n' >avahi.conf
LD_LIBRARY_PATH=$(printf '%s:' "$PWD"/root/lib/*-gnu "$PWD"/root/usr/lib/*-gnu)
export LD_LIBRARY_PATH
root/usr/sbin/avahi-daemon --no-drop-root --no-chroot --no-rlimits -f "$PWD/avahi.conf" 2>avahi.log &
until [ -e /run/listening ] && grep -qs 'startup complete' avahi.log; do sleep 0.1; done
python3 client.py "$1"
rm avahi.log
S
# The end of the PID namespace stops both servers.
try() { timeout 60 unshare --net --mount --pid --kill-child bash -eu inside.sh "$1"; }
seen=$(try NSEC && try AAAA)
printf '%s\n' "$seen"
[ "$seen" = "A and NSEC: 192.0.2.2 after 5 s
A and AAAA: 192.0.2.2 ::ffff:192.0.2.2 after 0 s" ]
