//! Raises a container's resources to what the namespace's LimitRanges require.
//!
//! Users cannot set the resources of witnesses and Jobs, nor any memory request, so they could not fix a rejection
//! themselves.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{LimitRange, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::Bytes;

type Amounts = Option<BTreeMap<String, Quantity>>;

/// Changes the pod's main container. It lowers nothing, and leaves sidecars to the user.
pub fn fit_limit_ranges(pod: &mut PodSpec, ranges: &[LimitRange]) {
    let Some(resources) = pod.containers.first_mut().and_then(|container| container.resources.as_mut()) else { return };
    let rules = || ranges.iter().flat_map(|range| range.spec.iter().flat_map(|spec| &spec.limits));
    let rules = || rules().filter(|rule| rule.type_ == "Container" || rule.type_ == "Pod");
    for (name, unit, suffix) in [("cpu", 1_000, "m"), ("memory", 1, "")] {
        let read = |amounts: &Amounts, unit| Some(Bytes::parse_scaled(&amounts.as_ref()?.get(name)?.0, unit)?.0);
        let raise = |amounts: &mut Amounts, least: u64| {
            if read(amounts, unit).is_some_and(|present| present < least) {
                amounts.get_or_insert_default().insert(name.to_owned(), Quantity(format!("{least}{suffix}")));
            }
        };
        let least = rules().filter_map(|rule| read(&rule.min, unit)).max().unwrap_or(0);
        raise(&mut resources.limits, least);
        raise(&mut resources.requests, least);
        let limit = read(&resources.limits, unit).or_else(|| rules().find_map(|rule| read(&rule.default, unit)));
        let thousandths = rules().filter_map(|rule| read(&rule.max_limit_request_ratio, 1_000)).min();
        if let Some((limit, thousandths)) = limit.zip(thousandths) {
            raise(&mut resources.requests, limit.saturating_mul(1_000).div_ceil(thousandths.max(1_000)));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn fitted(resources: &Value, rule: &Value) -> Value {
        let mut pod = serde_json::from_value(json!({"containers": [{"name": "a", "resources": resources}]})).unwrap();
        fit_limit_ranges(&mut pod, &[serde_json::from_value(json!({"spec": {"limits": [rule]}})).unwrap()]);
        json!(pod.containers[0].resources)
    }

    #[test]
    fn a_witness_gets_the_minimum_and_the_ratio_that_a_namespace_requires() {
        let witness = json!({"requests": {"cpu": "100m", "memory": "48Mi"}, "limits": {"memory": "256Mi"}});
        let rule = json!({"type": "Container", "min": {"cpu": "0.6"}, "maxLimitRequestRatio": {"memory": "2"}});
        assert_eq!(fitted(&witness, &rule)["requests"], json!({"cpu": "600m", "memory": "134217728"}));
        let rule = json!({"type": "Container", "default": {"cpu": "1"}, "maxLimitRequestRatio": {"cpu": "1500m"}});
        assert_eq!(fitted(&witness, &rule)["requests"], json!({"cpu": "667m", "memory": "48Mi"}));
        assert_eq!(fitted(&witness, &json!({"type": "Container", "min": {"cpu": "50m", "memory": "1Mi"}})), witness);
    }
}
