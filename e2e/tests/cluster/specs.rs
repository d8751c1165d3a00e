//! Tests invalid specs. `kubectl apply` refuses them with a reason. Those that only fail at run time must do no harm.

use std::time::Duration;

use anyhow::{Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::COPIES;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input, try_run, wait_for};
use serde_json::{Value, json};

use crate::run_test;

#[test]
fn a_wrong_spec_is_refused_with_a_message_that_explains_the_fix() {
    run_test("a_wrong_spec_is_refused_with_a_message_that_explains_the_fix", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let secret = json!({ "name": "shop-cache" });
        let default_off = json!({ "name": "default", "rules": "off" });
        let with_users = |users: Value| json!({ "shards": 3, "copies": 2, "auth": { "users": users } });
        let with = |field: &str, value: Value| json!({ "shards": 3, "copies": 2, field: value });
        let window = |zone: &str| json!({ "window": { "from": "02:00", "hours": 4, "timeZone": zone } });
        let wrong: [(&str, Value, &str); 26] = [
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
                with("auth", json!({ "generatePassword": false, "users": [{ "name": "shop", "rules": "off" }] })),
                "exactly one definition of the default user",
            ),
            (
                "w",
                with_users(json!([default_off, { "name": "shop", "rules": "~* +@all" }])),
                "needs passwordSecret, or nopass",
            ),
            (
                "w",
                with_users(json!([default_off, { "name": "shop", "rules": "~*\t>one", "passwordSecret": secret }])),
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
            ("w", with("pod", json!({ "labels": { "a b": "x" } })), "the keys of pod.labels must be"),
            ("w", with("service", json!({ "annotations": { "a b": "x" } })), "the keys of service.annotations"),
            ("w", with("placement", json!({ "nodeSelector": { "a b": "x" } })), "the keys of placement.nodeSelector"),
            ("w", with("pod", json!({ "priorityClassName": "No_Such" })), "pod.priorityClassName must be the name"),
            ("w", with("auth", json!({ "passwordSecret": { "name": "Bad Name" } })), "passwordSecret.name must be"),
            ("w", with("config", json!({ "timeoutt": "5" })), "timeoutt: config lists a setting that is unknown"),
            ("w", with("config", json!({ "maxmemory-policy": "noeviction" })), "memory.policy for maxmemory-policy"),
            ("w", with("maintenance", window("CEST")), "timeZone must be an IANA name"),
            ("w", with("maintenance", window("Berlin")), "timeZone must be an IANA name"),
            (
                "a-name-that-is-much-too-long-for-the-services-and-pods-that-follow-from-it",
                json!({ "shards": 3, "copies": 2 }),
                "metadata.name must be at most 40",
            ),
        ];
        for (name, spec, message) in &wrong {
            ensure_refused(&Cache::new(&fixture.kubernetes, name), spec, message).await?;
        }
        let valid = json!({
            "apiVersion": "cache.ringmaster.dev/v1alpha1",
            "kind": "CacheCluster",
            "metadata": { "name": "w" },
            // Quantities as plain numbers, which a Deployment accepts too.
            "spec": {
                "shards": 1,
                "copies": 2,
                "memory": { "max": 268_435_456 },
                "resources": { "requests": { "cpu": 0.5 }, "limits": { "cpu": 2 } },
                "pod": { "labels": { "example.com/Team_1": "shop" }, "priorityClassName": "high", "serviceAccountName": "cache" },
                "maintenance": { "paused": true, "window": { "days": ["Sat"], "from": "02:00", "hours": 4 } },
                "auth": {
                    "users": [default_off, { "name": "shop", "rules": "~shop:* +@all -@dangerous", "passwordSecret": secret }],
                },
                "config": { "notify-keyspace-events": "Ex", "Timeout": 300 },
            },
        });
        run_with_input("kubectl", &["apply", "--dry-run=server", "-f", "-"], &valid.to_string()).await?;
        let mut another_mode = fixture.spec();
        (another_mode["clusterMode"], another_mode["shards"]) = (json!(false), json!(1));
        ensure_refused(&fixture.cache, &another_mode, "clusterMode cannot be changed").await?;
        let mut with_tls = fixture.spec();
        with_tls["tls"] = json!({ "secretName": "sessions-tls" });
        ensure_refused(&fixture.cache, &with_tls, "tls can be added or removed only with mode: Optional").await?;
        let mut less_memory = fixture.spec();
        less_memory["memory"]["max"] = json!("128Mi");
        ensure_refused(&fixture.cache, &less_memory, "memory.max cannot be reduced by more than half in one change")
            .await?;
        record(&fixture.settings, "specs", "wrong specs refused with their message", wrong.len() + 3)
    });
}

async fn ensure_refused(cache: &Cache, spec: &Value, message: &str) -> Result<()> {
    let Err(error) = cache.apply(spec).await else { anyhow::bail!("{spec} was accepted") };
    let text = format!("{error:#}");
    ensure!(text.contains(message), "{spec} was refused without '{message}':\n{text}");
    Ok(())
}

#[test]
fn an_image_that_cannot_be_pulled_does_no_harm_and_can_be_rolled_back() {
    run_test("an_image_that_cannot_be_pulled_does_no_harm_and_can_be_rolled_back", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let before = processes(&fixture.cache.pods().await?);
        let mut run = Run::start(&fixture, &fixture.cache, "bad-image", &[]).await?;
        run.control_phase().await?;
        run.phase("bad image").await?;
        // Also raise the memory. Cutting it by more than half is normally refused, but reverting to what the members
        // still have must be allowed.
        let missing = json!({ "image": "localhost/nowhere/ringmaster-node:missing", "memory": { "max": "4Gi" } });
        fixture.cache.patch(&missing).await?;
        let reported = wait_for("a condition that names the image", Duration::from_secs(90), || async {
            let object = fixture.cache.object().await?;
            let conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
            let found = conditions.iter().find(|condition| {
                ["reason", "message"]
                    .iter()
                    .any(|field| condition[field].as_str().is_some_and(|text| text.contains("Image")))
            });
            Ok(found
                .map(|c| format!("{}={} {}: {}", c["type"], c["status"], c["reason"], c["message"]))
                .ok_or_else(|| format!("conditions: {conditions:?}")))
        })
        .await?;
        record(&fixture.settings, "bad-image", "condition", reported)?;
        run.wait_writing().await?;
        run.phase("reverted").await?;
        fixture.cache.patch(&json!({ "image": null, "memory": fixture.spec()["memory"] })).await?;
        fixture.cache.wait_settled(Duration::from_secs(120)).await?;
        let after = processes(&fixture.cache.pods().await?);
        ensure!(before == after, "members were touched: {before:?} -> {after:?}");
        run.finish().await?.check_no_disruption(COPIES)
    });
}

#[test]
fn the_status_explains_why_the_first_members_cannot_start_and_how_to_fix_it() {
    run_test("the_status_explains_why_the_first_members_cannot_start_and_how_to_fix_it", |fixture| async move {
        fixture.ensure_operator().await?;
        let cache = Cache::new(&fixture.kubernetes, "first-day");
        let timeout = Duration::from_secs(60);
        run_with_input("kubectl", &["apply", "-f", "-"], &team_label_policy(&cache.name).to_string()).await?;
        // The API server takes some time to enforce a new policy.
        let labels = json!({ "app.kubernetes.io/instance": cache.name });
        let metadata = json!({ "name": "without-a-team", "namespace": NAMESPACE, "labels": labels });
        let spec = fixture.restricted_pod("any");
        let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec }).to_string();
        wait_for("the policy to hold", timeout, || async {
            let (_, _, stderr) = try_run("kubectl", &["create", "--dry-run=server", "-f", "-"], &pod).await?;
            Ok(if stderr.contains("pods need the label team") {
                Ok(())
            } else {
                Err(format!("a pod is taken: {stderr}"))
            })
        })
        .await?;
        let auth = json!({ "passwordSecret": { "name": "first-day-password" } });
        cache.apply(&json!({ "shards": 1, "copies": 2, "memory": { "max": "64Mi" }, "auth": auth })).await?;
        let wait_for_message = |expected: &'static str| {
            let cache = &cache;
            wait_for(expected, timeout, move || async move {
                let status = &cache.object().await?["status"];
                let message = status["message"].as_str().unwrap_or_default().to_owned();
                Ok(if message.contains(expected) { Ok(()) } else { Err(format!("{}: {message}", status["state"])) })
            })
        };
        wait_for_message("pods need the label team").await?;
        wait_for_message("spec.pod.labels").await?;
        cache.patch(&json!({ "pod": { "labels": { "team": "shop" } } })).await?;
        wait_for_message("kubectl create secret generic first-day-password").await?;
        let events =
            kubectl(&["-n", NAMESPACE, "events", "--for", "cachecluster/first-day", "--types=Warning"]).await?;
        ensure!(events.contains("PodNotCreated") && events.contains("PasswordMissing"), "{events}");
        let password = "--from-literal=password=secret";
        kubectl(&["-n", NAMESPACE, "create", "secret", "generic", "first-day-password", password]).await?;
        cache.wait_settled(Duration::from_secs(180)).await?;
        cache.delete().await?;
        kubectl(&["-n", NAMESPACE, "delete", "secret", "first-day-password"]).await?;
        let kinds = "validatingadmissionpolicybinding,validatingadmissionpolicy";
        kubectl(&["delete", kinds, "demands-a-team"]).await.map(drop)
    });
}

/// An admission policy that requires the label `team` on the pods of one cluster only.
fn team_label_policy(cluster: &str) -> Value {
    let pods = json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"] });
    let selector = json!({ "matchLabels": { "app.kubernetes.io/instance": cluster } });
    let rule = json!({ "expression": "'team' in object.metadata.labels", "message": "pods need the label team" });
    let object = |kind: &str, spec: Value| {
        let metadata = json!({ "name": "demands-a-team" });
        json!({ "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec })
    };
    let matched = json!({ "resourceRules": [pods], "objectSelector": selector });
    let policy = json!({ "matchConstraints": matched, "validations": [rule] });
    let binding = json!({ "policyName": "demands-a-team", "validationActions": ["Deny"] });
    let items = [object("ValidatingAdmissionPolicy", policy), object("ValidatingAdmissionPolicyBinding", binding)];
    json!({ "apiVersion": "v1", "kind": "List", "items": items })
}
