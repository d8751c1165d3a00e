//! Validates ACL rules and settings with the members' own code. The controller gets this as a function, so that it does
//! not depend on the data node.

use ringmaster_plan::SpecProblem;
use ringmaster_plan::crd::CacheCluster;

/// The ACL rules and settings in the spec that members would reject.
#[cfg(feature = "node")]
pub(crate) fn validate_acl_and_config(cluster: &CacheCluster) -> Vec<SpecProblem> {
    use ringmaster_node::serve::{setting_problem, user_problem};
    use ringmaster_plan::crd::StorageSync;
    let users = cluster.spec.auth.users.iter().filter_map(|user| {
        let why = user_problem(&user.name, &user.rules)?;
        Some(SpecProblem { field: "spec.auth.users.rules", why: format!("of {}: {why}", user.name) })
    });
    let settings = cluster.spec.config.iter().filter_map(|(name, value)| {
        let asks_for_sync = name.eq_ignore_ascii_case("appendfsync") && value.eq_ignore_ascii_case("always");
        let lacks_sync = asks_for_sync && cluster.spec.storage.sync != Some(StorageSync::Always);
        let why = setting_problem(name, value).or(lacks_sync.then(|| "needs storage.sync: always".to_owned()))?;
        Some(SpecProblem { field: "spec.config", why: format!("{name}: {why}") })
    });
    users.chain(settings).collect()
}

/// The plugin alone cannot check ACL rules and settings. The operator does, and reports them in the status.
#[cfg(not(feature = "node"))]
pub(crate) fn validate_acl_and_config(_: &CacheCluster) -> Vec<SpecProblem> {
    Vec::new()
}

#[cfg(all(test, feature = "node"))]
mod tests {
    use super::*;

    /// `RINGMASTER_RECORD=1` writes the file. Run `just generate` afterwards.
    #[test]
    fn the_crd_knows_the_settings_that_members_accept() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/plan/src/crd/setting_names.txt");
        let names: std::collections::BTreeSet<_> = ringmaster_node::serve::setting_names().collect();
        let text: String = names.iter().map(|name| format!("{name}\n")).collect();
        if std::env::var_os("RINGMASTER_RECORD").is_some() {
            std::fs::write(path, &text).unwrap();
        }
        assert_eq!(std::fs::read_to_string(path).unwrap(), text);
    }

    #[test]
    fn settings_that_would_not_do_what_they_say_are_explained() {
        for (fields, why) in [
            ("config: {appendfsync: always}", Some("needs storage.sync: always")),
            ("config: {appendfsync: always}, storage: {type: Volume, sync: always}", None),
            ("config: {denied-commands: flushdb flushal}", Some("there is no command flushal")),
            ("config: {denied-commands: flushdb CONFIG SET}", Some("write `CONFIG|SET` for the subcommand")),
            ("config: {rename-command: flushdb}", Some("list them in denied-commands")),
        ] {
            let spec = serde_yaml::from_str(&format!("{{shards: 1, copies: 2, {fields}}}")).unwrap();
            let problems = validate_acl_and_config(&CacheCluster::new("sessions", spec));
            assert_eq!(problems.len(), usize::from(why.is_some()), "{problems:?}");
            assert!(problems.iter().zip(why).all(|(problem, why)| problem.why.contains(why)), "{problems:?}");
        }
    }

    #[test]
    fn invalid_rules_are_explained_without_a_password() {
        for (rules, why) in [
            ("~shop:* +gte", "of shop: +gte: Unknown command or category name in ACL"),
            ("on >open-sesame", "of shop: put passwords into a Secret"),
        ] {
            let spec = format!("{{shards: 1, copies: 2, auth: {{users: [{{name: shop, rules: '{rules}'}}]}}}}");
            let problems =
                validate_acl_and_config(&CacheCluster::new("sessions", serde_yaml::from_str(&spec).unwrap()));
            assert_eq!(problems, [SpecProblem { field: "spec.auth.users.rules", why: why.to_owned() }]);
        }
    }
}
