//! Reads certificates and keys in the forms that tools and editors write.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_cert::der::Decode;

/// How `-----BEGIN` starts in base64.
const BEGIN_IN_BASE64: &str = "LS0tLS1CRUdJT";
const DAMAGED: &str = "its PEM is damaged or cut off: copy the file again";

/// Parses at least one certificate, or returns the reason why there is none.
pub fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    if x509_cert::Certificate::from_der(bytes).is_ok() {
        return Ok(vec![bytes.to_vec().into()]);
    }
    let text = normalized(bytes);
    if text.contains("BEGIN TRUSTED CERTIFICATE") {
        return Err("it has OpenSSL's trust settings: remove them with `openssl x509 -in FILE`");
    }
    // The parser's errors quote the text, and the file may hold a key too.
    let all: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().map_err(|_| DAMAGED)?;
    if all.is_empty() { Err(other_content(bytes, &text).unwrap_or("it contains no PEM certificate")) } else { Ok(all) }
}

pub(crate) fn key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, &'static str> {
    if !is_pkcs12(bytes)
        && let Ok(key) = PrivateKeyDer::try_from(bytes)
    {
        return Ok(key.clone_key());
    }
    let text = normalized(bytes);
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("4,ENCRYPTED") {
        return Err("it has a passphrase: remove it with `openssl pkey -in FILE`");
    }
    if text.contains("BEGIN OPENSSH") {
        return Err("it is an SSH key: use the key that the certificate was issued for");
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| match text.contains("PRIVATE KEY") {
        true => DAMAGED,
        false => other_content(bytes, &text).unwrap_or("it contains no PEM private key"),
    })
}

/// Describes what a file contains instead of the expected PEM section.
fn other_content(bytes: &[u8], text: &str) -> Option<&'static str> {
    let markers = [
        (BEGIN_IN_BASE64, "it is base64-encoded twice: in a Secret, put plain PEM under stringData"),
        ("CERTIFICATE REQUEST", "it is a signing request: use the certificate that the CA issued for it"),
        ("BEGIN PKCS7", "it is PKCS #7: convert it with `openssl pkcs7 -print_certs -in FILE`"),
        ("PRIVATE KEY", "it contains only a key: check whether the files are swapped"),
        ("BEGIN CERTIFICATE", "it contains only a certificate: check whether the files are swapped"),
    ];
    if is_pkcs12(bytes) {
        Some("it is PKCS #12: convert it with `openssl pkcs12 -nodes -in FILE`")
    } else if text.trim().is_empty() {
        Some("it is empty")
    } else {
        markers.into_iter().find(|(marker, _)| text.contains(marker)).map(|(_, why)| why)
    }
}

/// An ASN.1 sequence that starts with version 3.
fn is_pkcs12(bytes: &[u8]) -> bool {
    matches!(bytes, [0x30, 0x82, _, _, 2, 1, 3, ..] | [0x30, 0x80, 2, 1, 3, ..])
}

/// Puts each boundary on a line of its own. That repairs indentation, folded or escaped line ends, and files that were
/// joined without one.
fn normalized(bytes: &[u8]) -> String {
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    let repairs = [
        ("\\r", "\n"),
        ("\\n", "\n"),
        ("-----BEGIN", "\n-----BEGIN"),
        ("-----END", "\n-----END"),
        ("CERTIFICATE-----", "CERTIFICATE-----\n"),
        ("KEY-----", "KEY-----\n"),
    ];
    let text = repairs.into_iter().fold(text.into_owned(), |text, (from, to)| text.replace(from, to));
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}
