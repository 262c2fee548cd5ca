"""The services outside the cluster that the page relies on: Pebble in place of Let's Encrypt, and a city database in place of DB-IP's."""

import gzip
import json
import subprocess
from pathlib import Path

import clouds
import mmdb_writer  # type: ignore[import-not-found]
import netaddr  # type: ignore[import-untyped]
from clouds import REGIONS, US, on
from cluster import inside, run, wait_until

PEBBLE = f"{US.public}.1"
SYSTEM_CAS = "/etc/ssl/certs/ca-certificates.crt"


def start(binary: str) -> dict[str, str]:
    """Starts them. Returns the replacements that make the page's commands use them."""
    start_pebble(binary)
    return {
        "--acme you@example.com": f"--acme you@example.com --acme-directory https://{PEBBLE}:14000/dir --acme-ca-file {Path('ca/ca.pem').resolve()}",
        "curl -fsS https://download.db-ip.com/free/dbip-city-lite-$(date -d '7 days ago' +%Y-%m).mmdb.gz": f"cat {write_database()}",
    }


def start_pebble(binary: str) -> None:
    """Pebble finds the nodes through a resolver, and validates on their public addresses. All machines then trust its root."""
    run(None, binary, "cert", "ca", "--out", "ca", "--cluster", "pebble")
    run(None, binary, "cert", "node", "--ca", "ca", "--name", "pebble", "--out", "pebble", "--san", PEBBLE)
    settings = {
        "listenAddress": f"{PEBBLE}:14000",
        "managementListenAddress": "127.0.0.1:15000",
        "tlsPort": 443,
        "httpPort": 80,
        "certificate": "pebble/node.pem",
        "privateKey": "pebble/node.key",
    }
    Path("pebble.json").write_text(json.dumps({"pebble": settings}))
    variables = ["PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0"]
    clouds.start(US, "pebble", "env", *variables, "pebble", "-config", "pebble.json", "-dnsserver", f"{US.resolver}:53")
    fetch = inside(US.name, "curl", "-fs", "--cacert", "ca/ca.pem", "-o", "root.pem", "https://127.0.0.1:15000/roots/0")
    wait_until("Pebble starts", lambda: subprocess.call(fetch) == 0)
    for machine in [clouds.OPERATOR, *(address for region in REGIONS for address in [region.client, region.worker])]:
        on(machine, f"cat >{SYSTEM_CAS}", Path("root.pem").read_text())


def write_database() -> Path:
    writer = mmdb_writer.MMDBWriter(ip_version=6, ipv4_compatible=True, database_type="DBIP-City-Lite")
    for region in REGIONS:
        latitude, longitude = region.location
        writer.insert_network(netaddr.IPSet([f"{region.public}.0/24"]), {"location": {"latitude": latitude, "longitude": longitude}})
    writer.to_db_file("city.mmdb")
    packed = Path("city.mmdb.gz").resolve()
    packed.write_bytes(gzip.compress(Path("city.mmdb").read_bytes()))
    return packed
