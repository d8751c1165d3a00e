"""What the chart makes of its values."""

import json
from pathlib import Path

import pytest
import yaml
from helm import CHART, of_kind, render, template
from schema import problems

EVERY_VALUE = Path(__file__).parent / "every-value.yaml"
# Its kinds belong to the Prometheus Operator, and the definition of CacheClusters is checked by the API server in the end-to-end tests.
OTHERS = ("monitoring.coreos.com/v1", "apiextensions.k8s.io/v1")


def all_problems(manifests):
    return [problem for manifest in manifests if manifest["apiVersion"] not in OTHERS for problem in problems(manifest)]


def leaves(value):
    if isinstance(value, dict):
        return [leaf for item in value.values() for leaf in leaves(item)]
    if isinstance(value, list):
        return [leaf for item in value for leaf in leaves(item)]
    return [value]


@pytest.mark.parametrize("values", [[], ["--values", EVERY_VALUE]], ids=["defaults", "every value"])
def test_kubernetes_knows_every_field(values):
    assert all_problems(render(*values)) == []


def test_every_value_reaches_the_manifests():
    values = yaml.safe_load(EVERY_VALUE.read_text())
    known = json.loads((CHART / "values.schema.json").read_text())["properties"]
    former = {"replicas", "watchNamespace"}
    assert set(values) == set(known) - former - {"global", "enabled"}
    told = template("--values", EVERY_VALUE).stdout
    # Where minAvailable is given, the other one has nothing to say.
    lost = [leaf for leaf in leaves(values) if not isinstance(leaf, bool) and leaf != 1 and str(leaf) not in told]
    assert lost == []


def test_own_labels_are_on_every_object_and_select_nothing():
    manifests = render("--values", EVERY_VALUE)
    assert all(manifest["metadata"]["labels"]["cost-center"] == "4711" for manifest in manifests)
    (deployment,) = of_kind(manifests, "Deployment")
    selector = deployment["spec"]["selector"]["matchLabels"]
    assert set(selector) == {f"app.kubernetes.io/{part}" for part in ("name", "component", "instance")}
    assert selector.items() <= deployment["spec"]["template"]["metadata"]["labels"].items()


@pytest.mark.parametrize("name", ["9991103", "1e3", "0x1f", "012", "true", "null", "no", "1-2"])
def test_names_that_look_like_something_else_stay_names(name):
    """YAML takes most of these for numbers, and the API server refuses a number as a name."""
    names = f"watchNamespaces={{{name}}},nameOverride={name},fullnameOverride={name}"
    manifests = render("--values", EVERY_VALUE, "--set-string", names, release=name, namespace=name)
    assert all_problems(manifests) == []
    assert {role["metadata"].get("namespace") for role in of_kind(manifests, "Role")} == {name, None}


def test_the_operator_may_act_in_the_named_namespaces_only():
    manifests = render("--set", "watchNamespaces={shop,forum}")
    roles = {role["metadata"].get("namespace") for role in of_kind(manifests, "Role")}
    assert roles == {"shop", "forum", None}
    # The third is the operator's own namespace, for its Lease.
    bound = {binding["roleRef"]["name"] for binding in of_kind(manifests, "ClusterRoleBinding")}
    assert bound == {"ringmaster-system-ringmaster-nodes"}


def test_by_default_the_operator_survives_its_node_and_still_fits_on_one():
    manifests = render()
    (deployment,) = of_kind(manifests, "Deployment")
    pod = deployment["spec"]["template"]["spec"]
    assert deployment["spec"]["replicas"] == 2 and not of_kind(manifests, "PodDisruptionBudget")
    assert [toleration["tolerationSeconds"] for toleration in pod["tolerations"]] == [30, 30]
    ((kind, terms),) = pod["affinity"]["podAntiAffinity"].items()
    keys = [term["podAffinityTerm"]["topologyKey"] for term in terms]
    assert kind.startswith("preferred") and keys == ["kubernetes.io/hostname", "topology.kubernetes.io/zone"]


@pytest.mark.parametrize(
    ("own", "added"),
    [
        ({"key": "pool", "operator": "Exists"}, 2),
        ({"operator": "Exists", "effect": "NoSchedule"}, 2),
        ({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "tolerationSeconds": 5}, 1),
        ({"operator": "Exists"}, 0),
    ],
)
def test_own_tolerations_come_before_the_short_ones(own, added):
    (deployment,) = of_kind(render("--set-json", f"tolerations={json.dumps([own])}"), "Deployment")
    first, *rest = deployment["spec"]["template"]["spec"]["tolerations"]
    assert (first, len(rest)) == (own, added)


def test_whoever_edits_a_namespace_may_edit_its_caches():
    roles = of_kind(render(), "ClusterRole")
    reach = {
        label.removeprefix("rbac.authorization.k8s.io/aggregate-to-"): {
            verb for rule in role["rules"] for verb in rule["verbs"]
        }
        for role in roles
        for label in role["metadata"]["labels"]
        if "aggregate-to" in label
    }
    assert reach["view"] == {"get", "list", "watch"}
    assert reach["edit"] == reach["admin"] == {"create", "update", "patch", "delete", "deletecollection"}
    assert not [
        role
        for role in of_kind(render("--set", "rbac.aggregate=false"), "ClusterRole")
        if "view" in role["metadata"]["name"]
    ]


def test_one_namespace_gets_a_role_and_the_metrics_a_service():
    manifests = render("--set", "watchNamespaces={shop},metrics.service=true")
    (deployment,) = of_kind(manifests, "Deployment")
    assert deployment["spec"]["replicas"] == 2
    environment = {
        variable["name"]: variable.get("value")
        for variable in deployment["spec"]["template"]["spec"]["containers"][0]["env"]
    }
    assert environment["RINGMASTER_NAMESPACE"] == "shop"
    assert environment["RINGMASTER_LEASE"] == "ringmaster"
    assert [service["metadata"]["name"] for service in of_kind(manifests, "Service")] == ["ringmaster-metrics"]
    assert "ringmaster-clusters" in [role["metadata"]["name"] for role in of_kind(manifests, "Role")]


def test_an_upgrade_that_lacks_later_values_works():
    """`helm upgrade --reuse-values` knows nothing of what came later."""
    first = {"image", "replicaCount", "crds", "serviceAccount", "log", "resources", "metrics"}
    first |= {"nodeSelector", "tolerations", "affinity", "podAnnotations"}
    later = set(yaml.safe_load((CHART / "values.yaml").read_text())) - first | {"serviceAccount.create"}
    values = [f"{name}=null" for name in sorted(later)]
    manifests, fresh = render("--set", ",".join(values)), render()
    for manifest in manifests + fresh:
        if manifest["kind"] == "Deployment":
            environment = manifest["spec"]["template"]["spec"]["containers"][0]["env"]
            optional = ("RINGMASTER_LOG_FORMAT", "RINGMASTER_LEASE_SECONDS")
            environment[:] = [variable for variable in environment if variable["name"] not in optional]
    assert manifests == fresh


@pytest.mark.parametrize(
    ("value", "told"),
    [
        ("replicaCount=two", "'/replicaCount': got string, want integer"),
        ("replicas=0", "the value replicas is now called replicaCount"),
        ("watchNamespace=shop", "the value watchNamespace is now called watchNamespaces"),
        ("replicaCont=2", "'replicaCont' not allowed"),
        ("watchNamespaces={Shop}", "'/watchNamespaces/0': 'Shop' does not match"),
        ("image.operator.digest=latest", "'/image/operator/digest': 'latest' does not match pattern '^(sha256:"),
        ("monitoring.enabled=yes", "'/monitoring/enabled': got string, want boolean"),
    ],
)
def test_a_wrong_value_is_named(value, told):
    done = template("--set", value)
    assert done.returncode != 0
    assert told in done.stderr
