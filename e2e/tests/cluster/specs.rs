//! Tests invalid specs. `kubectl apply` refuses them with a reason. Those that only fail at run time must do no harm.

use std::time::Duration;

use anyhow::{Result, ensure};
use ringmaster_e2e::bed::COPIES;
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input, try_run, until};
use serde_json::{Value, json};

use crate::claim;

#[test]
fn a_wrong_spec_is_refused_with_a_message_that_says_what_to_write() {
    claim("a_wrong_spec_is_refused_with_a_message_that_says_what_to_write", |bed| async move {
        bed.preloaded().await?;
        let secret = json!({ "name": "shop-cache" });
        let nobody_else = json!({ "name": "default", "rules": "off" });
        let with_users = |users: Value| json!({ "shards": 3, "copies": 2, "auth": { "users": users } });
        let wrong: [(&str, Value, &str); 17] = [
            ("w", json!({ "shards": 0, "copies": 2 }), "shards must be between 1 and 200"),
            ("w", json!({ "shards": 3, "copies": 0 }), "copies must be between 1 and 5"),
            ("w", json!({ "shards": 3, "copies": 9 }), "copies must be between 1 and 5"),
            ("w", json!({ "shards": 3, "copies": 2, "memory": { "policy": "random" } }), "allkeys-lru"),
            ("w", json!({ "shards": 3, "copies": 2, "memory": { "max": "a lot" } }), "memory.max must be a quantity"),
            ("w", json!({ "shards": 3, "copies": 2, "memory": { "max": "1Mi" } }), "at least 16Mi"),
            (
                "w",
                json!({ "shards": 3, "copies": 2, "resources": { "limits": { "cpu": "much" } } }),
                "resources.limits.cpu in body should match",
            ),
            (
                "w",
                json!({ "shards": 3, "copies": 2, "consistency": { "minInSync": 3 } }),
                "minInSync must not exceed copies",
            ),
            ("w", json!({ "shards": 3, "copies": 2, "clusterMode": false }), "clusterMode: false needs shards: 1"),
            ("w", json!({ "shards": 3, "copies": 2, "maintenance": { "maxSurge": 0 } }), "maxSurge must be between 1"),
            (
                "w",
                with_users(json!([{ "name": "shop", "rules": "~* +@all", "passwordSecret": secret }])),
                "or list default",
            ),
            (
                "w",
                with_users(json!([nobody_else, { "name": "shop", "rules": "~* +@all" }])),
                "needs passwordSecret, or nopass",
            ),
            (
                "w",
                with_users(json!([nobody_else, { "name": "shop", "rules": "~*\t>one", "passwordSecret": secret }])),
                "put passwords into a Secret",
            ),
            (
                "w",
                json!({ "shards": 3, "copies": 2, "pod": { "labels": { "app.kubernetes.io/name": "x" } } }),
                "pod.labels must not start with ringmaster.dev/ or app.kubernetes.io/",
            ),
            (
                "w",
                json!({ "shards": 3, "copies": 2, "pod": { "labels": { "team": "a b" } } }),
                "spec.pod.labels.team in body should match",
            ),
            (
                "w",
                json!({ "shards": 3, "copies": 2, "maintenance": { "window": { "from": "2 am", "hours": 4 } } }),
                "maintenance.window.from must be a time",
            ),
            (
                "a-name-that-is-much-too-long-for-the-services-and-pods-that-follow-from-it",
                json!({ "shards": 3, "copies": 2 }),
                "metadata.name must be at most 40",
            ),
        ];
        for (name, spec, message) in &wrong {
            refused(&Cache::new(&bed.kubernetes, name), spec, message).await?;
        }
        let typed = json!({
            "apiVersion": "cache.ringmaster.dev/v1alpha1",
            "kind": "CacheCluster",
            "metadata": { "name": "w" },
            // Quantities as plain numbers, which a Deployment accepts too.
            "spec": {
                "shards": 1,
                "copies": 2,
                "memory": { "max": 268_435_456 },
                "resources": { "requests": { "cpu": 0.5 }, "limits": { "cpu": 2 } },
                "pod": { "labels": { "team": "shop" }, "priorityClassName": "high", "serviceAccountName": "cache" },
                "maintenance": { "paused": true, "window": { "days": ["Sat"], "from": "02:00", "hours": 4 } },
                "auth": {
                    "users": [nobody_else, { "name": "shop", "rules": "~shop:* +@all -@dangerous", "passwordSecret": secret }],
                },
                "config": { "notify-keyspace-events": "Ex", "timeout": 300 },
            },
        });
        run_with_input("kubectl", &["apply", "--dry-run=server", "-f", "-"], &typed.to_string()).await?;
        let mut another_mode = bed.spec();
        (another_mode["clusterMode"], another_mode["shards"]) = (json!(false), json!(1));
        refused(&bed.cache, &another_mode, "clusterMode cannot be changed").await?;
        let mut with_tls = bed.spec();
        with_tls["tls"] = json!({ "secretName": "sessions-tls" });
        refused(&bed.cache, &with_tls, "tls can be added or removed only with mode: Optional").await?;
        let mut less_memory = bed.spec();
        less_memory["memory"]["max"] = json!("128Mi");
        refused(&bed.cache, &less_memory, "memory.max cannot be reduced by more than half in one change").await?;
        note(&bed.settings, "specs", "wrong specs refused with their message", wrong.len() + 3)
    });
}

async fn refused(cache: &Cache, spec: &Value, message: &str) -> Result<()> {
    let Err(error) = cache.apply(spec).await else { anyhow::bail!("{spec} was accepted") };
    let said = format!("{error:#}");
    ensure!(said.contains(message), "{spec} was refused without '{message}':\n{said}");
    Ok(())
}

#[test]
fn an_image_that_cannot_be_pulled_harms_nothing_and_can_be_taken_back() {
    claim("an_image_that_cannot_be_pulled_harms_nothing_and_can_be_taken_back", |bed| async move {
        bed.preloaded().await?;
        let before = processes(&bed.cache.pods().await?);
        let mut run = Run::start(&bed, &bed.cache, "bad-image", &[]).await?;
        run.control().await?;
        run.phase("bad image").await?;
        // Also raise the memory. Cutting it by more than half is normally refused, but reverting to what the members
        // still have must be allowed.
        let missing = json!({ "image": "localhost/nowhere/ringmaster-node:missing", "memory": { "max": "4Gi" } });
        bed.cache.patch(&missing).await?;
        let said = until("a condition that names the image", Duration::from_secs(90), || async {
            let object = bed.cache.object().await?;
            let conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
            let said = conditions.iter().find(|condition| {
                ["reason", "message"]
                    .iter()
                    .any(|field| condition[field].as_str().is_some_and(|text| text.contains("Image")))
            });
            Ok(said
                .map(|c| format!("{}={} {}: {}", c["type"], c["status"], c["reason"], c["message"]))
                .ok_or_else(|| format!("conditions: {conditions:?}")))
        })
        .await?;
        note(&bed.settings, "bad-image", "condition", said)?;
        run.writing().await?;
        run.phase("reverted").await?;
        bed.cache.patch(&json!({ "image": null, "memory": bed.spec()["memory"] })).await?;
        bed.cache.settled(Duration::from_secs(120)).await?;
        let after = processes(&bed.cache.pods().await?);
        ensure!(before == after, "members were touched: {before:?} -> {after:?}");
        run.finish().await?.must_be_flawless(COPIES)
    });
}

#[test]
fn what_keeps_the_first_members_from_starting_is_named_with_what_helps() {
    claim("what_keeps_the_first_members_from_starting_is_named_with_what_helps", |bed| async move {
        bed.with_operator().await?;
        let cache = Cache::new(&bed.kubernetes, "first-day");
        let patience = Duration::from_secs(60);
        run_with_input("kubectl", &["apply", "-f", "-"], &policy_that_demands_a_team(&cache.name).to_string()).await?;
        // The API server takes some time to enforce a new policy.
        let labels = json!({ "app.kubernetes.io/instance": cache.name });
        let metadata = json!({ "name": "without-a-team", "namespace": NAMESPACE, "labels": labels });
        let spec = bed.restricted_pod("any");
        let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec }).to_string();
        until("the policy to hold", patience, || async {
            let (_, _, said) = try_run("kubectl", &["create", "--dry-run=server", "-f", "-"], &pod).await?;
            Ok(if said.contains("pods need the label team") { Ok(()) } else { Err(format!("a pod is taken: {said}")) })
        })
        .await?;
        let auth = json!({ "passwordSecret": { "name": "first-day-password" } });
        cache.apply(&json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" }, "auth": auth })).await?;
        let said = |wanted: &'static str| {
            let cache = &cache;
            until(wanted, patience, move || async move {
                let status = &cache.object().await?["status"];
                let message = status["message"].as_str().unwrap_or_default().to_owned();
                Ok(if message.contains(wanted) { Ok(()) } else { Err(format!("{}: {message}", status["state"])) })
            })
        };
        said("pods need the label team").await?;
        said("spec.pod.labels").await?;
        cache.patch(&json!({ "pod": { "labels": { "team": "shop" } } })).await?;
        said("kubectl create secret generic first-day-password").await?;
        let events =
            kubectl(&["-n", NAMESPACE, "events", "--for", "cachecluster/first-day", "--types=Warning"]).await?;
        ensure!(events.contains("PodNotCreated") && events.contains("PasswordMissing"), "{events}");
        let password = "--from-literal=password=secret";
        kubectl(&["-n", NAMESPACE, "create", "secret", "generic", "first-day-password", password]).await?;
        cache.settled(Duration::from_secs(180)).await?;
        cache.delete().await?;
        kubectl(&["-n", NAMESPACE, "delete", "secret", "first-day-password"]).await?;
        let kinds = "validatingadmissionpolicybinding,validatingadmissionpolicy";
        kubectl(&["delete", kinds, "demands-a-team"]).await.map(drop)
    });
}

/// An admission policy that requires the label `team` on the pods of one cluster only.
fn policy_that_demands_a_team(cluster: &str) -> Value {
    let pods = json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"] });
    let of_cluster = json!({ "matchLabels": { "app.kubernetes.io/instance": cluster } });
    let rule = json!({ "expression": "'team' in object.metadata.labels", "message": "pods need the label team" });
    let object = |kind: &str, spec: Value| {
        let metadata = json!({ "name": "demands-a-team" });
        json!({ "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec })
    };
    let matched = json!({ "resourceRules": [pods], "objectSelector": of_cluster });
    let policy = json!({ "matchConstraints": matched, "validations": [rule] });
    let binding = json!({ "policyName": "demands-a-team", "validationActions": ["Deny"] });
    let items = [object("ValidatingAdmissionPolicy", policy), object("ValidatingAdmissionPolicyBinding", binding)];
    json!({ "apiVersion": "v1", "kind": "List", "items": items })
}
