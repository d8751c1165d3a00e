//! Client certificates: a member's options, and the user names in a certificate.

use std::path::PathBuf;
use std::str::FromStr;

use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode, Tag, Tagged};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

/// How a member treats the certificates of clients.
#[derive(Clone, Debug)]
pub struct ClientCertificates {
    pub ca_file: PathBuf,
    pub are_required: bool,
    /// The field that names the user. `None` if certificates do not log clients in.
    pub user_from: Option<UserField>,
}

/// The part of a certificate that names its user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserField {
    CommonName,
    Uri,
    Dns,
}

impl FromStr for UserField {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.to_ascii_uppercase().as_str() {
            "CN" => Ok(Self::CommonName),
            "URI" => Ok(Self::Uri),
            "DNS" => Ok(Self::Dns),
            _ => Err("expected CN, URI or DNS"),
        }
    }
}

impl UserField {
    /// The values of this field in a DER certificate, in their order.
    #[must_use]
    pub fn values(self, certificate: &[u8]) -> Vec<String> {
        let Ok(certificate) = x509_cert::Certificate::from_der(certificate) else { return Vec::new() };
        let fields = certificate.tbs_certificate();
        if self == Self::CommonName {
            return common_name(fields.subject()).into_iter().collect();
        }
        let names = fields.get_extension::<SubjectAltName>().ok().flatten();
        let value = |name| match (self, name) {
            (Self::Uri, GeneralName::UniformResourceIdentifier(value)) | (Self::Dns, GeneralName::DnsName(value)) => {
                Some(value.to_string())
            }
            _ => None,
        };
        names.into_iter().flat_map(|(_, SubjectAltName(names))| names).filter_map(value).collect()
    }
}

/// Returns the last common name, which is the most specific: Active Directory puts `CN=Users` before it.
fn common_name(subject: &x509_cert::name::Name) -> Option<String> {
    let name = &subject.iter().filter(|part| part.oid == COMMON_NAME).last()?.value;
    let is_text = matches!(name.tag(), Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::TeletexString);
    String::from_utf8(name.value().to_vec()).ok().filter(|_| is_text)
}
