//! `ringmaster sidecar`: prints the patch that gives an application's pods a sidecar.

use anyhow::{Context as _, ensure};
use clap::Args;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, ResourceExt};
use ringmaster_controller::reconcile;
use ringmaster_plan::crd::{CacheBucket, CacheCluster, Tls};
use ringmaster_plan::sidecar::{Fit, Upstream, pod_fields};
use ringmaster_ring::{FeatureLevel, UPGRADE_STEP};
use serde_json::json;

use super::{Target, blocking, client, read};

#[derive(Debug, Args)]
pub(crate) struct Sidecar {
    /// The name of a CacheCluster or a CacheBucket.
    name: String,
    /// Its namespace. Default: the namespace of the current context.
    #[arg(long, short)]
    namespace: Option<String>,
    /// The sidecar's image. Default: the image of the cluster's members.
    #[arg(long)]
    image: Option<String>,
    /// A ConfigMap in the application's namespace with the trusted `ca.crt`. Default: the `ca.crt` of --tls-secret, or
    /// else of the Secret in the cluster's `spec.tls`.
    #[arg(long, value_name = "CONFIG_MAP")]
    ca_config_map: Option<String>,
    /// A Secret in the application's namespace with a client certificate's `tls.crt` and `tls.key`, or a `ca.crt`, or both.
    #[arg(long, value_name = "SECRET")]
    tls_secret: Option<String>,
    /// Resource requests that replace or add to cpu=50m,memory=16Mi.
    #[arg(long, value_name = "RESOURCE=AMOUNT", value_delimiter = ',', value_parser = parse_amount)]
    requests: Vec<(String, String)>,
    /// Resource limits that replace or add to memory=256Mi. A quota on `limits.cpu` demands one for the CPU.
    #[arg(long, value_name = "RESOURCE=AMOUNT", value_delimiter = ',', value_parser = parse_amount)]
    limits: Vec<(String, String)>,
    /// The sidecar's user, such as 65532. A pod with `runAsUser: 0` needs it, because the sidecar does not run as root.
    #[arg(long, value_name = "UID", value_parser = clap::value_parser!(i64).range(1..))]
    run_as_user: Option<i64>,
    /// Give these containers of the application a Unix socket for each port, such as /run/ringmaster/6379.sock.
    #[arg(long, value_name = "CONTAINER", value_delimiter = ',')]
    sockets_for: Vec<String>,
}

fn parse_amount(text: &str) -> anyhow::Result<(String, String)> {
    let (resource, amount) = text.trim().split_once('=').context("give a resource and its amount, as in cpu=100m")?;
    Ok((resource.to_owned(), amount.to_owned()))
}

pub(crate) fn sidecar(options: &Sidecar) -> anyhow::Result<()> {
    blocking(async {
        let client = client()?;
        let (cluster, is_bucket) = find(&client, options).await?;
        let patch = patch(&cluster, is_bucket, options)?;
        if options.ca_config_map.is_none() && options.tls_secret.is_none() {
            check_authorities(&client, &cluster).await?;
        }
        print!("{patch}");
        Ok(())
    })
}

/// The cluster, and whether the name is that of one of its buckets.
async fn find(client: &Client, Sidecar { name, namespace, .. }: &Sidecar) -> anyhow::Result<(CacheCluster, bool)> {
    let namespace = namespace.as_deref().unwrap_or(client.default_namespace());
    if let Some(cluster) = reconcile::read(client, namespace, name).await? {
        return Ok((cluster, false));
    }
    let buckets: Api<CacheBucket> = Api::namespaced(client.clone(), namespace);
    let bucket = reconcile::with_timeout("get cachebucket", buckets.get_opt(name)).await?;
    let bucket =
        bucket.with_context(|| format!("there is no CacheCluster or CacheBucket {name} in namespace {namespace}"))?;
    Ok((read(client, &Target { name: bucket.spec.cluster, namespace: Some(namespace.to_owned()) }).await?, true))
}

/// Fails if the application's pods would wait for a `ca.crt` that the cluster's Secret lacks.
async fn check_authorities(client: &Client, cluster: &CacheCluster) -> anyhow::Result<()> {
    let Some(Tls { secret_name, .. }) = &cluster.spec.tls else { return Ok(()) };
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    // A user who may not read the Secret still gets the patch.
    let Ok(secret) = reconcile::with_timeout("get secret", secrets.get(secret_name)).await else { return Ok(()) };
    ensure!(
        secret.data.is_some_and(|data| data.contains_key("ca.crt")),
        "the Secret {secret_name} has no ca.crt: name a ConfigMap that has it with --ca-config-map"
    );
    Ok(())
}

fn patch(cluster: &CacheCluster, is_bucket: bool, options: &Sidecar) -> anyhow::Result<String> {
    let Sidecar { name, image, requests, limits, run_as_user, sockets_for, .. } = options;
    let ca_config_map = options.ca_config_map.as_deref();
    let tls_secret = options.tls_secret.as_deref();
    ensure!(
        tls_secret.is_some() || !cluster.spec.tls.as_ref().is_some_and(Tls::requires_client_certificates),
        "{name} requires client certificates: name the application's Secret with --tls-secret"
    );
    ensure!(
        tls_secret.or(ca_config_map).is_none() || cluster.spec.tls.is_some(),
        "{name} does not use TLS: it has no spec.tls"
    );
    let status = cluster.status.clone().unwrap_or_default();
    let level = status.feature_level.with_context(|| format!("{name} has not started yet: wait until it is Ready"));
    let image = match image {
        Some(image) => image,
        None if level? >= FeatureLevel::PREVIOUS_RELEASE.0.into() => &status.image,
        None => anyhow::bail!("the members are older than 0.4.0: {UPGRADE_STEP}"),
    };
    let upstream = Upstream { cluster, bucket: is_bucket.then_some(name), ca_config_map, tls_secret };
    let fit = Fit { image, requests, limits, run_as_user: *run_as_user, socket_users: sockets_for };
    let mut fields = serde_json::to_value(pod_fields(&upstream, &fit))?;
    // The type always has this field, and an empty list would replace the application's containers.
    fields.as_object_mut().filter(|_| sockets_for.is_empty()).and_then(|fields| fields.remove("containers"));
    Ok(serde_yaml::to_string(&json!({"spec": {"template": {"spec": fields}}}))?)
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};
    use serde_json::Value;

    use super::*;

    fn pod(mut spec: Value, level: u32, arguments: &str) -> Result<Value, String> {
        (spec["shards"], spec["copies"]) = (json!(1), json!(2));
        let status = json!({"image": "node:2", "featureLevel": level});
        let cluster = json!({"metadata": {"name": "main", "namespace": "shop"}, "spec": spec, "status": status});
        let matches =
            Sidecar::augment_args(Command::new("sidecar")).no_binary_name(true).get_matches_from(arguments.split(' '));
        let options = Sidecar::from_arg_matches(&matches).unwrap();
        let text = patch(&serde_json::from_value(cluster).unwrap(), options.name != "main", &options);
        Ok(serde_yaml::from_str::<Value>(&text.map_err(|why| why.to_string())?).unwrap()["spec"]["template"]["spec"]
            .take())
    }

    #[test]
    fn the_patch_relays_the_ports_of_the_service() {
        let plain = pod(json!({}), 15, "main").unwrap();
        assert_eq!(plain.as_object().unwrap().keys().collect::<Vec<_>>(), ["initContainers"]);
        assert_eq!(plain["initContainers"][0]["args"], json!(["sidecar", "main.shop.svc:6379", "main.shop.svc:6378"]));
        let bucket = pod(json!({"tls": {"secretName": "own"}}), 15, "carts").unwrap();
        let args = json!(["sidecar", "--tls=/etc/ringmaster/tls", "carts.shop.svc:6379", "carts.shop.svc:11211"]);
        assert_eq!(bucket["initContainers"][0]["args"], args);
    }

    #[test]
    fn the_container_fits_a_quota_and_a_pod_that_runs_as_root() {
        let container = |arguments| pod(json!({}), 15, arguments).unwrap()["initContainers"][0].take();
        assert!(container("main")["securityContext"]["runAsUser"].is_null());
        let fitted = container("main --requests cpu=1,memory=256Mi --limits cpu=1 --run-as-user 65532");
        let amounts = json!({"cpu": "1", "memory": "256Mi"});
        assert_eq!(fitted["resources"], json!({"requests": amounts, "limits": amounts}));
        assert_eq!(fitted["securityContext"]["runAsUser"], 65532);
    }

    #[test]
    fn the_named_containers_share_the_folder_of_the_sockets() {
        let pod = pod(json!({}), 15, "main --sockets-for web,worker").unwrap();
        let mounts = json!([{"name": "ringmaster-sockets", "mountPath": "/run/ringmaster"}]);
        assert_eq!(
            pod["containers"],
            Value::from_iter(["web", "worker"].map(|it| json!({"name": it, "volumeMounts": mounts})))
        );
        assert_eq!(pod["initContainers"][0]["volumeMounts"], mounts);
        assert_eq!(pod["initContainers"][0]["args"][1], "--sockets=/run/ringmaster");
        assert_eq!(pod["volumes"], json!([{"name": "ringmaster-sockets", "emptyDir": {"medium": "Memory"}}]));
    }

    #[test]
    fn the_members_key_is_never_mounted() {
        let items = |keys: &[&str]| Value::from_iter(keys.iter().map(|key| json!({"key": key, "path": key})));
        let trusted = json!({"configMap": {"name": "trust", "items": items(&["ca.crt"])}});
        for (arguments, sources) in [
            ("main", json!([{"secret": {"name": "own", "items": items(&["ca.crt"])}}])),
            ("main --tls-secret app", json!([{"secret": {"name": "app"}}])),
            ("main --ca-config-map trust", json!([trusted])),
            (
                "main --ca-config-map trust --tls-secret app",
                json!([trusted, {"secret": {"name": "app", "items": items(&["tls.crt", "tls.key"])}}]),
            ),
        ] {
            let pod = pod(json!({"tls": {"secretName": "own"}}), 15, arguments).unwrap();
            assert_eq!(pod["volumes"][0]["projected"]["sources"], sources, "{arguments}");
        }
    }

    #[test]
    fn a_sidecar_that_could_not_work_is_not_printed() {
        assert!(pod(json!({}), 14, "main").unwrap_err().contains(UPGRADE_STEP));
        let mutual = json!({"tls": {"secretName": "own", "clientCertificates": {"caSecretName": "ca"}}});
        assert!(pod(mutual, 15, "main").unwrap_err().contains("--tls-secret"));
    }
}
