"""Tests of the Helm chart. `deploy/check` runs them, with PONTOON and HELM naming the programs.

`Rendered` checks what `helm template` prints, and lets a node validate its configuration. `Installed` installs the chart into a
real kube-apiserver on loopback, which has no nodes, so no pod runs. It needs etcd, kube-apiserver and kubectl beside HELM.
"""

import json
import os
import socket
import subprocess
import tempfile
import time
import tomllib
import unittest
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

CHART = str(Path(__file__).parent / "pontoon")
PONTOON = os.environ["PONTOON"]
HELM = Path(os.environ["HELM"])

Values = dict[str, Any]
FUNCTION: Values = {"image": "example.test/llm:1", "port": 8000, "key": "llm-key"}
MODEL: Values = {
    "env": [{"name": "HF_HOME", "value": "/model"}],
    "container": {"volumeMounts": [{"name": "model", "mountPath": "/model"}]},
    "pod": {"volumes": [{"name": "model", "persistentVolumeClaim": {"claimName": "model"}}]},
}


def run(*command: str | Path, text: str = "") -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=120, check=False)
    if done.returncode != 0:
        raise RuntimeError(done.stderr)
    return done.stdout


def render(values: Values) -> dict[str, Values]:
    """The objects of the release `eu`, by KIND/NAME."""
    objects = yaml.safe_load_all(run(HELM, "template", "eu", CHART, "--values", "-", text=json.dumps(values)))
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in objects if one}


def pod(workload: Values) -> Values:
    spec: Values = workload["spec"]["template"]["spec"]
    return spec


def names(items: list[Values]) -> list[str]:
    return [item["name"] for item in items]


def members(config_map: Values, node: str) -> list[str]:
    return names(tomllib.loads(config_map["data"][f"{node}.toml"])["cluster"]["members"])


class Rendered(unittest.TestCase):
    def node_config(self, values: Values) -> Values:
        """The configuration in force at the first node, which must be valid."""
        objects, directory = render(values), Path(self.enterContext(tempfile.TemporaryDirectory()))
        run(PONTOON, "cert", "ca", "--cluster", "prod", "--out", directory)
        run(PONTOON, "cert", "node", "--ca", directory, "--name", "eu-0", "--out", directory)
        (directory / "token").write_text(os.urandom(16).hex())
        config = objects["ConfigMap/eu"]["data"]["eu-0.toml"]
        files = {"join-token/join-token": "token", "tls/ca.crt": "ca.pem"}
        for secret in ("tls", "client-tls"):
            files |= {f"{secret}/tls.crt": "node.pem", f"{secret}/tls.key": "node.key"}
        for mounted, local in files.items():
            config = config.replace(f"/etc/pontoon/{mounted}", str(directory / local))
        (directory / "node.toml").write_text(config)
        node = [PONTOON, "node", f"--config={directory}/node.toml", *pod(objects["StatefulSet/eu"])["containers"][0]["args"][2:]]
        run(*node, "--check")
        return tomllib.loads(run(*node, "--print-config"))

    def test_settings_of_every_type_reach_the_node(self) -> None:
        settings = {
            "limits.idle_ms": 3_600_000,
            "listen": {"client_tls_proxy_from": ["10.0.0.0/8"], "worker_bbr": False},
            "log": {"format": "json", "filter": None},
            "traces.share": 0.25,
            "limits.streams_max": "512",
        }
        config = self.node_config({"settings": settings})
        self.assertEqual([config["limits"]["idle_ms"], config["limits"]["streams_max"]], [3_600_000, 512])
        self.assertEqual([config["listen"]["client_tls_proxy_from"], config["listen"]["worker_bbr"]], [["10.0.0.0/8"], False])
        self.assertEqual([config["log"]["format"], config["traces"]["share"], config["listen"]["peer"]], ["json", 0.25, "0.0.0.0:10085"])

    def test_nested_tables_are_toml(self) -> None:
        value = {"prefixes": {"10.0.0.0/8": "eu"}, "list": [{"a": 1}, {"b": 'quote " and ü'}]}
        arguments = pod(render({"settings": {"table": value}})["StatefulSet/eu"])["containers"][0]["args"][2:]
        self.assertEqual(tomllib.loads("\n".join(one.removeprefix("--set=") for one in arguments)), {"table": value})

    def test_initial_members_are_nodes_that_exist(self) -> None:
        for replicas, pinned, count in [(1, 0, 1), (2, 0, 2), (5, 0, 3), (3, 1, 1)]:
            config = self.node_config({"replicas": replicas, "cluster": {"initialMembers": pinned}})
            self.assertEqual(len(config["cluster"]["members"]), count)

    def test_fields_of_a_node_are_merged(self) -> None:
        nodes = render({
            "pod": {"securityContext": {"runAsUser": 1000, "fsGroup": None}, "enableServiceLinks": True, "volumes": [{"name": "b"}]},
            "container": {"securityContext": {"readOnlyRootFilesystem": False}},
            "env": [{"name": "A", "value": "1"}],
            "extraVolumes": [{"name": "a"}],
            "extraVolumeMounts": [{"name": "a", "mountPath": "/a"}],
            "podAnnotations": {"a": "1"},
        })["StatefulSet/eu"]
        security, container = pod(nodes)["securityContext"], pod(nodes)["containers"][0]
        self.assertEqual([security["runAsUser"], security["runAsNonRoot"], "fsGroup" in security], [1000, True, False])
        self.assertEqual([pod(nodes)["enableServiceLinks"], container["securityContext"]["readOnlyRootFilesystem"]], [True, False])
        self.assertEqual(names(pod(nodes)["volumes"])[-3:], ["client-tls", "a", "b"])
        self.assertEqual([names(container["env"]), names(container["volumeMounts"])[-2:]], [["NODE", "PONTOON_ENDPOINT", "A"], ["client-tls", "a"]])
        self.assertEqual(sorted(nodes["spec"]["template"]["metadata"]["annotations"]), ["a", "pontoon/config"])

    def test_fields_of_a_function_are_merged(self) -> None:
        fetching = {**FUNCTION, "autoscaled": True, "pod": {"initContainers": [{"name": "fetch"}], "securityContext": {"runAsUser": 0}}}
        objects = render({"functions": {"a": {**FUNCTION, **MODEL, "replicas": 0, "drainSeconds": 0}, "b": fetching}})
        first, second = objects["Deployment/eu-a"], objects["Deployment/eu-b"]
        self.assertEqual([first["spec"]["replicas"], "replicas" in second["spec"]], [0, False])
        self.assertEqual([names(pod(first)["volumes"]), names(pod(first)["initContainers"][0]["env"])], [["key", "tls", "model"], ["HF_HOME"]])
        self.assertIn("--drain-timeout=0", pod(first)["containers"][0]["args"])
        self.assertEqual([names(pod(second)["initContainers"]), pod(second)["securityContext"]], [["fetch", "function"], {"runAsUser": 0}])

    def test_public_addresses_follow_the_host_and_the_service(self) -> None:
        host: Values = {"cluster": {"host": "gw.example.test"}}
        node_port = {"type": "NodePort", "service": {"spec": {"ports": [{"name": "clients", "nodePort": 30443}]}}}
        route = {"parentRefs": [{"name": "a"}, {"name": "b", "port": 443}], "hostnames": ["gw.example.test"]}
        cases: list[tuple[Values, str]] = [
            (host, "gw.example.test:443"),
            ({**host, "services": {"clients": {"port": 8443}}}, "gw.example.test:8443"),
            ({**host, "services": {"clients": node_port}}, "gw.example.test:30443"),
            ({**host, "services": {"clients": {"port": 10443}}, "routes": {"clients": route}}, "gw.example.test:443"),
            ({**host, "settings": {"advertise.client": "edge.example.test:444"}}, "edge.example.test:444"),
            ({**host, "settings": {"advertise": {"client": "edge.example.test:444"}}}, "edge.example.test:444"),
        ]
        for values, client in cases:
            with self.subTest(values):
                config = self.node_config(values)
                self.assertEqual(config["advertise"]["client"], client)
                self.assertEqual(config["advertise"]["worker"], "eu-0.eu.default.svc.cluster.local:10086")

    def test_worker_address_is_advertised(self) -> None:
        config = self.node_config({"workerAddress": "workers.example.test:443"})
        self.assertEqual(config["advertise"]["worker"], "workers.example.test:443")

    def test_commands_in_a_pod_use_its_node_unless_the_values_name_an_endpoint(self) -> None:
        own = [{"name": "PONTOON_ENDPOINT", "value": "https://localhost:10080"}]
        default = [{"name": "PONTOON_ENDPOINT", "value": "/etc/pontoon/config/$(NODE).toml"}]
        cases: list[tuple[Values, list[Values]]] = [({}, default), ({"env": own}, own), ({"container": {"env": own}}, own)]
        for values, expected in cases:
            self.assertEqual(pod(render(values)["StatefulSet/eu"])["containers"][0]["env"][1:], expected)

    def test_values_are_merged_into_each_workload_and_service(self) -> None:
        label = {"metadata": {"labels": {"team": "a"}}}
        strategy = {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}
        sidecar = {"template": {"spec": {"containers": [{"name": "sidecar", "image": "example.test/pontoon:1"}]}}}
        clients = {"externalTrafficPolicy": "Local", "ports": [{"name": "clients", "nodePort": 30443}, {"name": "more", "port": 1}]}
        objects = render({
            "statefulSet": {**label, "spec": {"minReadySeconds": 30}},
            "headlessService": label,
            "services": {"clients": {"service": {**label, "spec": clients}}, "workers": {"service": label}, "admin": {"service": label}},
            "functions": {"llm": {**FUNCTION, "deployment": {**label, "spec": {"strategy": strategy, **sidecar}}}},
        })
        labels = [one["metadata"]["labels"] for one in objects.values() if one["kind"] in ("Deployment", "Service", "StatefulSet")]
        self.assertEqual([(one.get("team"), one["app.kubernetes.io/instance"]) for one in labels], [("a", "eu")] * 6)
        nodes, service, workers = (objects[name] for name in ("StatefulSet/eu", "Service/eu-clients", "Deployment/eu-llm"))
        self.assertEqual([nodes["spec"]["minReadySeconds"], nodes["spec"]["replicas"], workers["spec"]["strategy"]], [30, 3, strategy])
        self.assertEqual([(one["image"], one["args"][0]) for one in pod(workers)["containers"]], [("example.test/pontoon:1", "sidecar")])
        ports = [{"name": "clients", "port": 443, "targetPort": "clients", "nodePort": 30443}, {"name": "more", "port": 1}]
        self.assertEqual([service["spec"]["externalTrafficPolicy"], service["spec"]["ports"]], ["Local", ports])

    def test_disruption_budget_is_optional_and_selects_one_function(self) -> None:
        objects = render({"functions": {"a": {**FUNCTION, "disruptionBudget": {"maxUnavailable": 1}}, "b": FUNCTION}})
        selector = objects["Deployment/eu-a"]["spec"]["selector"]
        self.assertEqual(objects["PodDisruptionBudget/eu-a"]["spec"], {"maxUnavailable": 1, "selector": selector})
        self.assertNotIn("PodDisruptionBudget/eu-b", objects)

    def test_unchanged_values_keep_the_workers_of_0_6_0(self) -> None:
        released = yaml.safe_load(Path(__file__).with_name("workers-0.6.0.yaml").read_text())
        workers = {name: one["spec"]["template"] for name, one in render(released["values"]).items() if one["kind"] == "Deployment"}
        self.assertEqual(workers, released["templates"])

    def test_monitors_and_routes_select_what_the_chart_creates(self) -> None:
        route = {"parentRefs": [{"name": "gateway"}], "hostnames": ["gw.example.com"]}
        objects = render({"podMonitor": {"enabled": True}, "routes": {"clients": route, "workers": route}, "functions": {"llm": FUNCTION}})
        for monitor, expected in [("nodes", "StatefulSet/eu"), ("sidecars", "Deployment/eu-llm")]:
            selector = objects[f"PodMonitor/eu-{monitor}"]["spec"]["selector"]["matchLabels"].items()
            workloads = {name: one["spec"]["template"] for name, one in objects.items() if "template" in one.get("spec", {})}
            self.assertEqual([name for name, one in workloads.items() if selector <= one["metadata"]["labels"].items()], [expected])
        for port in ("clients", "workers"):
            backend = objects[f"TLSRoute/eu-{port}"]["spec"]["rules"][0]["backendRefs"][0]
            self.assertEqual(objects[f"Service/{backend['name']}"]["spec"]["ports"][0], {"name": port, "port": backend["port"], "targetPort": port})

    def test_invalid_values_are_rejected_by_name(self) -> None:
        cases: list[tuple[Values, str]] = [
            ({"replica": 1}, "replica"),
            ({"replicas": -1}, "replicas"),
            ({"workerAddress": "workers.example.test"}, "workerAddress"),
            ({"functions": {"llm": {"image": "a", "port": 1}}}, "key"),
            ({"functions": {"llm": {**FUNCTION, "volumes": []}}}, "volumes"),
            ({"routes": {"clients": {"parentRefs": [{"name": "gateway"}]}}}, "routes.clients.hostnames"),
        ]
        for values, name in cases:
            with self.assertRaisesRegex(RuntimeError, name):
                render(values)


class Installed(unittest.TestCase):
    def start(self, program: str, *arguments: str) -> None:
        log = self.enterContext((self.directory / f"{program}.log").open("w"))
        process = subprocess.Popen([HELM.with_name(program), *arguments], stdout=log, stderr=log)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)

    def kubectl(self, *arguments: str, text: str = "") -> str:
        return run(HELM.with_name("kubectl"), "--kubeconfig", self.kubeconfig, *arguments, text=text)

    def setUp(self) -> None:
        self.directory = directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
        etcd, peer, server = [listener.getsockname()[1] for listener in listeners]
        for listener in listeners:
            listener.close()
        run("openssl", "genrsa", "-out", directory / "accounts.key", "2048")
        token = os.urandom(16).hex()
        (directory / "tokens").write_text(f"{token},admin,1,system:masters\n")
        self.start(
            "etcd", f"--data-dir={directory}/etcd", f"--listen-client-urls=http://127.0.0.1:{etcd}",
            f"--advertise-client-urls=http://127.0.0.1:{etcd}", f"--listen-peer-urls=http://127.0.0.1:{peer}",
        )
        self.start(
            "kube-apiserver", f"--etcd-servers=http://127.0.0.1:{etcd}", "--bind-address=127.0.0.1", f"--secure-port={server}",
            "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none", f"--cert-dir={directory}",
            f"--token-auth-file={directory}/tokens", "--service-account-issuer=test", "--service-cluster-ip-range=10.96.0.0/24",
            f"--service-account-key-file={directory}/accounts.key", f"--service-account-signing-key-file={directory}/accounts.key",
            "--disable-admission-plugins=ServiceAccount",
        )
        self.kubeconfig = directory / "kubeconfig"
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(json.dumps({
            "clusters": [{"name": "test", "cluster": {"server": f"https://127.0.0.1:{server}", "certificate-authority": f"{directory}/apiserver.crt"}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "pontoon"}}],
            "current-context": "test",
        }))
        deadline = time.monotonic() + 120
        while True:
            try:
                self.kubectl("get", "--raw", "/readyz")
                break
            except RuntimeError:
                self.assertLess(time.monotonic(), deadline, (directory / "kube-apiserver.log").read_text()[-2000:])
                time.sleep(0.5)
        self.kubectl("create", "namespace", "pontoon")
        self.kubectl("label", "namespace", "pontoon", "pod-security.kubernetes.io/enforce=restricted")

    def install(self, values: Values) -> str:
        return run(HELM, "--kubeconfig", self.kubeconfig, "upgrade", "--install", "eu", CHART, "--values", "-", text=json.dumps(values))

    def create_pod(self, workload: str) -> None:
        spec = pod(json.loads(self.kubectl("get", workload, "-o", "json")))
        if workload.startswith("statefulset"):
            spec["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": "data"}})
        manifest = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "test"}, "spec": spec}
        self.kubectl("create", "--dry-run=server", "-f", "-", text=json.dumps(manifest))

    def test_restricted_pods_are_admitted_and_a_grown_cluster_keeps_its_initial_member(self) -> None:
        functions = {"llm": {**FUNCTION, **MODEL}, "root": {**FUNCTION, "restricted": False}}
        self.assertIn("one initial member", self.install({"replicas": 1, "functions": functions}))
        self.create_pod("statefulset/eu")
        self.create_pod("deployment/eu-llm")
        with self.assertRaisesRegex(RuntimeError, "violates PodSecurity"):
            self.create_pod("deployment/eu-root")
        self.install({"replicas": 3})
        self.assertEqual(members(json.loads(self.kubectl("get", "configmap/eu", "-o", "json")), "eu-2"), ["eu-0"])

    def test_notes_warn_if_the_node_port_is_unknown(self) -> None:
        values: Values = {"cluster": {"host": "gw.example.test"}, "services": {"clients": {"type": "NodePort"}}}
        self.assertIn("WARNING", self.install(values))
        values["services"]["clients"]["service"] = {"spec": {"ports": [{"name": "clients", "nodePort": 30443}]}}
        self.assertNotIn("WARNING", self.install(values))


if __name__ == "__main__":
    unittest.main()
