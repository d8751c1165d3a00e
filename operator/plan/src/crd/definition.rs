//! The CustomResourceDefinitions, exactly as the API server stores them. GitOps tools report any difference as drift.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceConversion, CustomResourceDefinition, JSON, JSONSchemaProps, JSONSchemaPropsOrArray,
    JSONSchemaPropsOrBool,
};
use kube::CustomResourceExt;
use serde_json::json;

use super::{CacheBackup, CacheBucket, CacheCluster};

/// The definitions of `CacheCluster`, `CacheBucket` and `CacheBackup`, in this order.
#[must_use]
pub fn definitions() -> [CustomResourceDefinition; 3] {
    [CacheCluster::crd(), CacheBucket::crd(), CacheBackup::crd()].map(finish)
}

fn finish(mut definition: CustomResourceDefinition) -> CustomResourceDefinition {
    let spec = &mut definition.spec;
    spec.names.list_kind = Some(format!("{}List", spec.names.kind));
    spec.conversion = Some(CustomResourceConversion { strategy: "None".to_owned(), webhook: None });
    for schema in spec.versions.iter_mut().filter_map(|version| version.schema.as_mut()?.open_api_v3_schema.as_mut()) {
        drop_nullable_false(schema);
        if let Some(status) = schema.properties.as_mut().and_then(|properties| properties.get_mut("status")) {
            // Flux treats a resource without a status as ready. Generations start at 1, so 0 means not yet reconciled.
            status.default = Some(JSON(json!({ "observedGeneration": 0 })));
        }
    }
    definition
}

fn drop_nullable_false(schema: &mut JSONSchemaProps) {
    schema.nullable.take_if(|nullable| !*nullable);
    schema.properties.iter_mut().flat_map(|properties| properties.values_mut()).for_each(drop_nullable_false);
    if let Some(JSONSchemaPropsOrArray::Schema(items)) = &mut schema.items {
        drop_nullable_false(items);
    }
    if let Some(JSONSchemaPropsOrBool::Schema(values)) = &mut schema.additional_properties {
        drop_nullable_false(values);
    }
}
