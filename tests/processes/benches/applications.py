"""Makes up the pods of a company's applications. `random.seed` fixes them."""

import json
import time
import uuid
from random import choice, randbytes, randint, random, sample
from typing import Any

Object = dict[str, Any]
VOCABULARY = """account address alert analytics archive asset auction audit auth balance batch billing booking broker budget
    cache calendar campaign carrier cart catalog chat checkout claim consent content contract coupon credit currency
    customer delivery device dispatch document driver email event export feature feed fleet forecast fraud gateway geo
    identity import index ingest inventory invoice journal kafka ledger license listing loyalty media merchant metrics
    model notify offer order partner payment payroll policy postgres pricing profile queue quote ranking receipt redis
    refund render report review risk route schedule search session shipping stock stream supplier survey tax tenant
    ticket tracking translate upload vault video wallet warehouse webhook workflow"""
WORDS = VOCABULARY.split()
CONDITIONS = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]


def words(most: int = 2) -> str:
    return "-".join(sample(WORDS, randint(1, most)))


def digest(size: int = 32) -> str:
    return randbytes(size).hex()


def uid() -> str:
    return str(uuid.UUID(bytes=randbytes(16), version=4))


def version() -> str:
    return choice([f"{randint(0, 9)}.{randint(0, 60)}.{randint(0, 20)}", f"main-{digest(4)}"])


def setting() -> tuple[str, str]:
    host = f"{words()}.{choice(WORDS)}.svc.cluster.local"
    kinds = {
        "url endpoint": f"{choice(['http', 'https', 'grpc'])}://{host}:{randint(3000, 9999)}/{words()}",
        "host server address": choice([host, f"{words()}.{digest(6)}.db.example.com"]),
        "enabled debug verify-tls dry-run": choice(["true", "false"]),
        "timeout interval ttl backoff": f"{randint(1, 60) * 5}{choice(['ms', 's', 'm'])}",
        "pool-size max-retries workers limit": str(choice([2 ** randint(0, 14), randint(1, 100)])),
        "topic bucket database group mode": words(3),
        "client-id project": choice([uid(), digest(10)]),
        "path file directory": f"/{choice(['etc', 'opt', 'var/lib'])}/{words()}/{words()}",
    }
    endings, value = choice(list(kinds.items()))
    return f"{words()}-{choice(endings.split())}", value


def variable(owner: str) -> Object:
    name, value = setting()
    source: Object = {"value": value}
    if random() < 0.2:
        source = {"valueFrom": {choice(["secretKeyRef", "configMapKeyRef"]): {"name": owner, "key": name}}}
    return {"name": name.upper().replace("-", "_"), **source}


def container(name: str, volumes: list[Object], settings: int, *, serves: bool = True) -> Object:
    """The number of its variables is drawn up to `settings`."""
    registry = choice(["registry.example.com", "registry.example.com", "ghcr.io", "quay.io", "docker.io"])
    made: Object = {"name": name, "image": f"{registry}/{words(1)}/{name}:{version()}@sha256:{digest()}"}
    made["command"] = choice([[], [], [f"/usr/local/bin/{name}"], ["java", "-jar", f"/app/{name}.jar"]])
    made["args"] = ["--" + "=".join(setting()) for _ in range(choice([0, 0, 1, 3, 6, 12]))]
    variables = [variable(name) for _ in range(randint(1, settings))]
    fields = [("POD_NAME", "metadata.name"), ("POD_IP", "status.podIP"), ("NODE_NAME", "spec.nodeName")]
    for key, path in sample(fields, randint(0, 3)):
        variables.append({"name": key, "valueFrom": {"fieldRef": {"fieldPath": path}}})
    made["env"] = list({each["name"]: each for each in variables}.values())
    memory = 64 * randint(1, 48)
    made["resources"] = {"requests": {"cpu": f"{50 * randint(1, 40)}m", "memory": f"{memory}Mi"}}
    if random() < 0.7:
        made["resources"]["limits"] = {"memory": f"{memory * randint(1, 3)}Mi"}
    mounted = [each["name"] for each in volumes if random() < 0.8]
    made["volumeMounts"] = [{"name": each, "mountPath": f"/{choice(['etc', 'mnt'])}/{each}"} for each in mounted]
    if random() < 0.5:
        made["securityContext"] = {"runAsUser": choice([1000, 1337, 65534]), "capabilities": {"drop": ["ALL"]}}
    if serves:
        port = choice([8080, 3000, randint(1024, 20000)])
        made["ports"] = [{"name": choice(["http", "grpc", "metrics"]), "containerPort": port}]
        get = {"httpGet": {"port": port, "path": choice(["/healthz", "/actuator/health", f"/{words()}/ping"])}}
        checks: list[Object] = [get, get, {"tcpSocket": {"port": port}}, {"exec": {"command": [name, "check"]}}]
        for probe in ["readinessProbe", "livenessProbe", "startupProbe"][: randint(0, 3)]:
            made[probe] = choice(checks) | {"periodSeconds": randint(2, 30), "initialDelaySeconds": randint(0, 60)}
    return made


def volume(name: str, owner: str) -> Object:
    sources: list[Object] = [
        {"configMap": {"name": f"{owner}-{name}-{digest(5)}"}},
        {"secret": {"secretName": f"{owner}-{name}"}},
        {"persistentVolumeClaim": {"claimName": f"{name}-{owner}"}},
        {"emptyDir": {}},
    ]
    return {"name": name, **choice(sources)}


def application(name: str, team: str, sidecars: list[Object]) -> Object:
    """The pod that its ReplicaSet creates."""
    revision = digest(5)
    selector = {choice(["app", "app.kubernetes.io/name"]): name}
    labels = selector | {"pod-template-hash": revision, "team": team}
    labels |= {f"example.com/{words(1)}": words() for _ in range(randint(0, 4))}
    if random() < 0.6:
        labels |= {"helm.sh/chart": f"{name}-{version()}", "app.kubernetes.io/managed-by": "Helm"}
    annotations = {f"checksum/{each}": digest() for each in sample(["config", "secret", "env"], randint(0, 3))}
    for _ in range(randint(0, 2)):
        annotations[f"{team}.example.com/{words()}"] = json.dumps(dict(setting() for _ in range(randint(1, 6))))
    owner: Object = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": f"{name}-{revision}", "uid": uid()}
    metadata: Object = {"generateName": f"{name}-{revision}-", "labels": labels, "annotations": annotations}
    metadata["ownerReferences"] = [owner | {"controller": True, "blockOwnerDeletion": True}]

    volumes = [volume(each, name) for each in sample(WORDS, randint(0, 5))]
    spec: Object = {"serviceAccountName": name, "volumes": volumes}
    spec["containers"] = [container(name, volumes, choice([10, 25, 60]))]
    spec["containers"] += [container(each, volumes, 10) for each in sample(WORDS, choice([0, 0, 0, 0, 0, 1, 2]))]
    spec["containers"] += [each for rank, each in enumerate(sidecars, 1) if random() < 0.3 / rank]
    steps = sample(WORDS, choice([0, 0, 0, 1, 1, 2]))
    spec["initContainers"] = [container(f"init-{each}", volumes, 6, serves=False) for each in steps]
    apart = {"labelSelector": {"matchLabels": selector}, "topologyKey": "kubernetes.io/hostname"}
    pool = {"key": "example.com/pool", "operator": "In", "values": sample(WORDS, randint(1, 3))}
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    on_pool = {"nodeAffinity": {required: {"nodeSelectorTerms": [{"matchExpressions": [pool]}]}}}
    optional = {
        "affinity": choice([on_pool, {"podAntiAffinity": {required: [apart]}}]),
        "topologySpreadConstraints": [apart | {"maxSkew": randint(1, 3), "whenUnsatisfiable": "ScheduleAnyway"}],
        "tolerations": [{"key": "dedicated", "value": team, "effect": "NoSchedule"}],
        "imagePullSecrets": [{"name": f"{team}-registry"}],
    }
    return {"metadata": metadata, "spec": spec | {key: value for key, value in optional.items() if random() < 0.4}}


def status(spec: Object, host: str) -> Object:
    """What a kubelet reports for a running pod."""
    start = 1_760_000_000 + randint(0, 30 * 86400)

    def moment() -> str:
        return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(start + randint(0, 60)))

    def ended(identifier: str, code: int, reason: str) -> Object:
        times = dict(zip(["startedAt", "finishedAt"], sorted([moment(), moment()]), strict=True))
        return {"terminated": {"containerID": identifier, "exitCode": code, "reason": reason, **times}}

    def report(of: Object, *, runs: bool) -> Object:
        made = {key: of[key] for key in ("name", "image", "resources", "volumeMounts")}
        made |= {"containerID": f"containerd://{digest()}", "ready": True, "started": runs, "restartCount": 0}
        made["imageID"] = f"{of['image'].split(':')[0]}@{of['image'].split('@')[1]}"
        made["allocatedResources"] = of["resources"]["requests"]
        made["state"] = {"running": {"startedAt": moment()}} if runs else ended(made["containerID"], 0, "Completed")
        if runs and random() < 0.1:
            made |= {"restartCount": randint(1, 20), "lastState": ended(f"containerd://{digest()}", 137, "OOMKilled")}
        return made

    address = f"10.244.{randint(0, 255)}.{randint(2, 254)}"
    made: Object = {"phase": "Running", "startTime": moment(), "observedGeneration": 1}
    made |= {"hostIP": host, "hostIPs": [{"ip": host}], "podIP": address, "podIPs": [{"ip": address}]}
    met = {"status": "True", "observedGeneration": 1}
    made["conditions"] = [met | {"type": each, "lastTransitionTime": moment()} for each in CONDITIONS]
    made["containerStatuses"] = [report(each, runs=True) for each in spec["containers"]]
    made["initContainerStatuses"] = [report(each, runs=False) for each in spec.get("initContainers", [])]
    return made
