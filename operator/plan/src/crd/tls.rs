//! How clients use TLS.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{cel, rules};

/// TLS for client connections, on the same port as plaintext.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = cel("!has(self.clientCertificates) || self.clientCertificates.mode == 'Optional' || self.mode == 'Required'", "tls.clientCertificates.mode must be Optional while tls.mode is Optional, because plaintext clients have no certificate")))]
pub struct Tls {
    /// A Secret in this namespace with `tls.crt` and `tls.key`, such as one that cert-manager issues. Members reload a
    /// renewed certificate without restarting. The certificate must cover `*.NAME-members.NAMESPACE.svc` and the
    /// Service name that clients first connect to. Referencing a different Secret starts a rolling update.
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = [{"rule": "self.size() >= 1", "message": "tls.secretName must name a Secret in this namespace with tls.crt and tls.key"}, rules::object_name("tls.secretName")]))]
    pub secret_name: String,
    /// `Required`: new connections without TLS are rejected, while existing ones stay open. `Optional`: clients may
    /// connect with or without TLS. Default: `Required`. Changes apply without replacing members.
    #[serde(default)]
    pub mode: TlsMode,
    /// Verifies the certificates of clients (mutual TLS). Default: none are requested. Changing it starts a rolling
    /// update. Example: `{caSecretName: clients-ca, userFrom: CN}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificates: Option<ClientCertificates>,
}

/// Verification of client certificates.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientCertificates {
    /// A Secret in this namespace whose `ca.crt` holds one or more CAs that issue client certificates. Members reload
    /// it without restarting.
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = [{"rule": "self.size() >= 1", "message": "tls.clientCertificates.caSecretName must name a Secret in this namespace with ca.crt"}, rules::object_name("tls.clientCertificates.caSecretName")]))]
    pub ca_secret_name: String,
    /// `Required`: clients without a certificate are rejected. `Optional`: they are accepted. An invalid certificate is
    /// always rejected. Default: `Required`.
    #[serde(default)]
    pub mode: TlsMode,
    /// Logs a client in, without a password, as the user or bucket that this field of its certificate names: the
    /// common name (`CN`), or a `URI` or `DNS` subject alternative name. Default: `None`, so clients log in as usual.
    #[serde(default)]
    pub user_from: UserFrom,
}

/// The field of a client certificate that names its user.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserFrom {
    #[default]
    None,
    #[serde(rename = "CN")]
    CommonName,
    #[serde(rename = "URI")]
    Uri,
    #[serde(rename = "DNS")]
    Dns,
}

impl Tls {
    #[must_use]
    pub fn requires_client_certificates(&self) -> bool {
        self.client_certificates.as_ref().is_some_and(|clients| clients.mode == TlsMode::Required)
    }

    #[must_use]
    pub fn client_ca_secret(&self) -> Option<&str> {
        Some(&self.client_certificates.as_ref()?.ca_secret_name)
    }

    /// A member's options for client certificates. They are arguments and not variables, so that an image that cannot
    /// enforce them does not start.
    #[must_use]
    pub fn client_arguments(&self, ca_file: &str) -> Vec<String> {
        let Some(ClientCertificates { ca_secret_name: _, mode, user_from }) = &self.client_certificates else {
            return Vec::new();
        };
        let field = match user_from {
            UserFrom::None => None,
            UserFrom::CommonName => Some("CN"),
            UserFrom::Uri => Some("URI"),
            UserFrom::Dns => Some("DNS"),
        };
        let mut arguments = vec![format!("--tls-client-ca-file={ca_file}")];
        arguments.extend((*mode == TlsMode::Optional).then(|| "--tls-client-optional=true".to_owned()));
        arguments.extend(field.map(|field| format!("--tls-client-user-from={field}")));
        arguments
    }
}

/// Whether clients have to use TLS, or a certificate.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsMode {
    Optional,
    #[default]
    Required,
}
