//! How clients use TLS.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::cel;

/// TLS for client connections, on the same port as plaintext.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Tls {
    /// A Secret in this namespace with `tls.crt` and `tls.key`, such as one that cert-manager issues. Members reload a
    /// renewed certificate without restarting. The certificate must cover `*.NAME-members.NAMESPACE.svc` and the
    /// Service name that clients first connect to. Referencing a different Secret starts a rolling update.
    #[schemars(extend("x-kubernetes-validations" = cel("self.size() >= 1 && self.size() <= 253", "tls.secretName must name a Secret in this namespace with tls.crt and tls.key")))]
    pub secret_name: String,
    /// `Required`: new connections without TLS are rejected, while existing ones stay open. `Optional`: clients may
    /// connect with or without TLS. Default: `Required`. Changes apply without replacing members.
    #[serde(default)]
    pub mode: TlsMode,
}

/// Whether clients have to use TLS.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsMode {
    Optional,
    #[default]
    Required,
}
