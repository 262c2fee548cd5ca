"""Carries out a Terraform state of examples/aws in network namespaces, because moto only records resources.

    outside (203.0.113.2) -- this namespace: load balancers, DNS and moto (198.51.100.N) -- one namespace for each instance

`outside` has a route only to 198.51.100.0/24. HAProxy stands in for the load balancers, and nftables for the security groups. Unlike
AWS, it replaces the source address of sidecars, and does not fail open. The caller must be alone in new network, mount and PID namespaces.
"""

import json
import os
import socket
import subprocess
import sys
import threading
import traceback
from pathlib import Path
from typing import Any

import dns.message  # type: ignore[import-not-found]
import dns.rdatatype  # type: ignore[import-not-found]
import dns.rrset  # type: ignore[import-not-found]
from aws_machine import Machine
from cluster import Process, ip, run

PUBLIC = "198.51.100"
API = f"{PUBLIC}.1"
RESOLVER = f"{PUBLIC}.2"
# For a server that nodes call.
SERVER = f"{PUBLIC}.3"
# This namespace's address, as instances see it.
OPERATOR = "192.168.0.1"
# Latency-routed names resolve to this region.
NEAREST = "us-east-1"

Resource = dict[str, Any]


def start(name: str, *command: str) -> Process:
    with open(f"{name}.log", "ab") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


class Cloud:
    """The current directory gets all files and logs. tests/stand-ins/terraform reports each change of the state."""

    def __init__(self, state: Path) -> None:
        self.state = state
        self.resources: dict[str, list[Resource]] = {}
        self.machines: dict[str, Machine] = {}
        self.balancers: dict[str, tuple[str, Process]] = {}
        self.addresses: dict[str, str] = {}
        self.names: dict[str, list[str]] = {}
        self.links = 0
        run(None, "mount", "-t", "tmpfs", "tmpfs", "/run")
        Path("resolv.conf").write_text(f"nameserver {RESOLVER}\n")
        target = Path("/etc/resolv.conf").resolve()
        if not target.exists():
            # Only /run is private to this mount namespace.
            if not target.is_relative_to("/run"):
                sys.exit(f"{target} is missing: /etc/resolv.conf must exist, or be a link into /run")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch()
        run(None, "mount", "--bind", "resolv.conf", "/etc/resolv.conf")
        ip(None, "link set lo up", *(f"address add {address}/32 dev lo" for address in (API, RESOLVER, SERVER, OPERATOR)))
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        self.connect("outside", "203.0.113.2", f"{PUBLIC}.0/24")
        os.mkfifo("applied")
        os.mkfifo("updated")
        threading.Thread(target=self.follow, daemon=True).start()
        threading.Thread(target=self.serve_dns, daemon=True).start()

    def connect(self, namespace: str, address: str, routes: str) -> None:
        self.links += 1
        link = f"veth{self.links}"
        ip(
            None,
            f"netns add {namespace}",
            f"link add {link} type veth peer name eth0 netns {namespace}",
            f"link set {link} up",
            f"route replace {address} dev {link} src {OPERATOR}",
        )
        gateway = f"route add {routes} via {OPERATOR} dev eth0 onlink"
        ip(namespace, "link set lo up", "link set eth0 up", f"address add {address}/32 dev eth0", gateway)

    def all(self, kind: str, **attributes: object) -> list[Resource]:
        return [one for one in self.resources.get(kind, []) if all(one[key] == value for key, value in attributes.items())]

    def machine(self, node: str) -> Machine:
        return next(self.machines[one["id"]] for one in self.all("aws_instance") if one["tags"]["Name"] == node)

    def follow(self) -> None:
        """Runs until the process ends."""
        while Path("applied").read_text():
            result = "failed"
            try:
                self.update()
                result = "ok"
            except (OSError, RuntimeError, LookupError, ValueError, subprocess.SubprocessError):
                traceback.print_exc()
            finally:
                Path("updated").write_text(result + "\n")

    def update(self) -> None:
        resources: dict[str, list[Resource]] = {}
        for resource in json.loads(self.state.read_text())["resources"]:
            resources.setdefault(resource["type"], []).extend(one["attributes"] for one in resource["instances"])
        self.resources = resources
        for address in self.all("aws_eip"):
            self.addresses.setdefault(address["public_ip"], f"{PUBLIC}.{10 + len(self.addresses)}")
        for balancer in self.all("aws_lb"):
            self.update_balancer(balancer)
        for instance in self.machines.keys() - {one["id"] for one in self.all("aws_instance")}:
            machine = self.machines.pop(instance)
            if self.all("aws_instance"):
                machine.shut_down()
            else:
                machine.power_off()
            ip(None, f"netns delete {instance}")
        for one in self.all("aws_instance"):
            self.update_instance(one)

    def update_instance(self, instance: Resource) -> None:
        name = instance["id"]
        (interface,) = self.all("aws_network_interface", id=instance["primary_network_interface"][0]["network_interface_id"])
        if name not in self.machines:
            self.connect(name, interface["private_ips"][0], "default")
        rules = ["flush ruleset", "add table ip group"]
        for hook, direction, device, peer in (("input", "ingress", "iifname", "saddr"), ("output", "egress", "oifname", "daddr")):
            # Security groups don't apply to AWS's resolver.
            allowed = [f"{device} lo", "ct state established,related", f"ip daddr {RESOLVER}"]
            for rule in self.all(f"aws_vpc_security_group_{direction}_rule", security_group_id=interface["security_groups"][0]):
                members = self.all("aws_lb", security_groups=[rule["referenced_security_group_id"]])
                for source in map(self.private_address, members) if members else [rule["cidr_ipv4"]]:
                    allowed.append(f"ip {peer} {source} {rule['ip_protocol']} dport {rule['from_port']}")
            rules.append(f"add chain ip group {hook} {{ type filter hook {hook} priority filter; policy drop; }}")
            rules += [f"add rule ip group {hook} {match} accept" for match in allowed]
        run(name, "nft", "-f", "-", stdin="\n".join(rules) + "\n")
        if name not in self.machines:
            (attachment,) = self.all("aws_volume_attachment", instance_id=name)
            self.machines[name] = Machine(name, instance["user_data_base64"], Path(attachment["volume_id"]).resolve())

    def private_address(self, balancer: Resource) -> str:
        """An address in the first of its subnets."""
        (subnet,) = self.all("aws_subnet", id=min(balancer["subnets"]))
        network = subnet["cidr_block"].rsplit(".", 1)[0]
        return f"{network}.{ {'client': 8, 'worker': 9, 'dns': 10}[balancer['name'].rsplit('-', 1)[1]] }"

    def update_balancer(self, balancer: Resource) -> None:
        name, source = balancer["name"], self.private_address(balancer)
        public = [self.addresses[one["public_ip"]] for one in self.all("aws_eip") if one["tags"]["Name"].startswith(name)]
        group = {"security_group_id": balancer["security_groups"][0]}
        lines = ["defaults", "mode tcp", "retries 0", "timeout connect 5s", "timeout client 6000s", "timeout server 6000s"]
        for listener in self.all("aws_lb_listener", load_balancer_arn=balancer["arn"], protocol="TCP"):
            (targets,) = self.all("aws_lb_target_group", arn=listener["default_action"][0]["target_group_arn"])
            (probe,) = targets["health_check"]
            sources = [one["cidr_ipv4"] for one in self.all("aws_vpc_security_group_ingress_rule", from_port=listener["port"], **group)]
            for port in (targets["port"], int(probe["port"])):
                if not self.all("aws_vpc_security_group_egress_rule", from_port=port, **group):
                    raise ValueError(f"{name} may not connect to port {port}")
            lines += [
                f"listen {targets['name']}",
                *(f"bind {address}:{listener['port']}" for address in public),
                f"tcp-request connection reject unless {{ src {' '.join(sources)} }}",
                "balance random",
                f"source {source}",
                f"option httpchk GET {probe['path']}",
                f"http-check expect status {probe['matcher']}",
                f"timeout check {probe['timeout']}s",
                f"default-server check port {probe['port']} inter {probe['interval']}s"
                + f" rise {probe['healthy_threshold']} fall {probe['unhealthy_threshold']}"
                + (" send-proxy-v2 check-send-proxy" if targets["proxy_protocol_v2"] else ""),
                # A Network Load Balancer uses all its targets while none is healthy.
                "option allbackups",
                *(
                    f"server {one['target_id']}{suffix} {one['target_id']}:{one['port']}{flags}"
                    for suffix, flags in (("", ""), ("-open", " backup no-check"))
                    for one in self.all("aws_lb_target_group_attachment", target_group_arn=targets["arn"])
                ),
            ]
        config = "\n".join(lines) + "\n"
        if name in self.balancers:
            previous, process = self.balancers[name]
            if previous == config:
                return
            process.kill()
            process.wait()
        ip(None, *(f"address replace {address}/32 dev lo" for address in [source, *public]))
        Path(f"{name}.cfg").write_text(config)
        self.balancers[name] = config, start(name, "haproxy", "-db", "-f", f"{name}.cfg")

    def resolve(self, name: str) -> list[str]:
        for wanted in (name, "*." + name.partition(".")[2]):
            for record in self.all("aws_route53_record", name=wanted, type="A"):
                if record["set_identifier"] in ("", None, NEAREST):
                    return [self.addresses[address] for address in record["records"]]
        return self.names.get(name, [])

    def serve_dns(self) -> None:
        """Serves the state's A records and `names`, until the process ends."""
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind((RESOLVER, 53))
            while True:
                packet, client = server.recvfrom(4096)
                response = dns.message.make_response(dns.message.from_wire(packet), recursion_available=True)
                (question,) = response.question
                addresses = self.resolve(question.name.to_text(omit_final_dot=True).lower())
                if addresses and question.rdtype == dns.rdatatype.A:
                    response.answer.append(dns.rrset.from_text_list(question.name, 15, "IN", "A", addresses))
                server.sendto(response.to_wire(), client)
