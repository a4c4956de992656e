//! Edits DER and writes PEM where rcgen and ring cannot handle a company's CA.

use x509_parser::der_parser::asn1_rs::{Any, FromDer};

use crate::error::IssueError;

/// The PEM label of a certificate.
pub(crate) const CERTIFICATE: &str = "CERTIFICATE";
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;

pub(crate) fn to_pem(label: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(label, der), config)
}

fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut out = vec![tag];
    match u8::try_from(content.len()) {
        Ok(short) if short < 0x80 => out.push(short),
        _ => {
            let length = content.len().to_be_bytes();
            let digits = Vec::from_iter(length.into_iter().skip_while(|byte| *byte == 0));
            out.push(0x80 | u8::try_from(digits.len()).unwrap_or(0));
            out.extend(digits);
        }
    }
    out.extend(content);
    out
}

/// Adds the outer DER tag of a SEQUENCE, which trust anchors store names and keys without.
pub(crate) fn sequence(content: &[u8]) -> Vec<u8> {
    element(SEQUENCE, content)
}

fn malformed() -> IssueError {
    IssueError("a certificate is not valid DER".to_owned())
}

/// The encoded elements of a SEQUENCE.
fn elements(sequence: &[u8]) -> Result<Vec<&[u8]>, IssueError> {
    let mut rest = Any::from_der(sequence).map_err(|_| malformed())?.1.data;
    let mut all = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).map_err(|_| malformed())?;
        all.push(rest.split_at(rest.len() - after.len()).0);
        rest = after;
    }
    Ok(all)
}

/// Wraps a key of PKCS #1 or SEC 1 into PKCS #8 (RFC 5208), the only format that rcgen accepts. The
/// algorithm is that of the public key.
pub(crate) fn to_pkcs8(key: &[u8], public_key_info: &[u8]) -> Result<Vec<u8>, IssueError> {
    const VERSION: &[u8] = &[0x02, 0x01, 0x00];

    let algorithm = *elements(public_key_info)?.first().ok_or_else(malformed)?;
    Ok(sequence(
        &[VERSION, algorithm, &element(OCTET_STRING, key)].concat(),
    ))
}

/// Adds the public key of a certificate to an elliptic key of PKCS #8 that lacks it, as those of
/// Java do. ring needs it. `None`: the key is of another kind.
pub(crate) fn with_public_key(pkcs8: &[u8], certificate: &[u8]) -> Option<Vec<u8>> {
    const PUBLIC_KEY: u8 = 0xa1;
    let (_, inner) = Any::from_der(
        elements(pkcs8)
            .ok()?
            .get(2)
            .filter(|it| it.first() == Some(&OCTET_STRING))?,
    )
    .ok()?;
    let fields = elements(inner.data)
        .ok()
        .filter(|_| inner.data.first() == Some(&SEQUENCE))?;
    let [version, private @ [OCTET_STRING, ..], ref rest @ ..] = fields[..] else {
        return None;
    };
    if rest.iter().any(|field| field.first() == Some(&PUBLIC_KEY)) {
        return None;
    }
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let info = parsed.public_key().raw;
    let public = element(PUBLIC_KEY, elements(info).ok()?.get(1)?);
    to_pkcs8(&sequence(&[version, private, &public].concat()), info).ok()
}

/// Gives a certificate or a revocation list exactly this issuer, and signs it again if that changes
/// it. rcgen keeps only one attribute of each type, but Active Directory's names have several `DC`.
pub(crate) fn with_issuer(
    signed: &[u8],
    issuer: &[u8],
    key: &impl rcgen::SigningKey,
) -> Result<Vec<u8>, IssueError> {
    let [content, algorithm, _] = elements(signed)?[..] else {
        return Err(malformed());
    };
    let mut fields = elements(content)?;
    // In both formats, the issuer follows the algorithm (RFC 5280, 4.1 and 5.1).
    let written = fields
        .iter_mut()
        .skip_while(|field| **field != algorithm)
        .nth(1);
    if std::mem::replace(written.ok_or_else(malformed)?, issuer) == issuer {
        return Ok(signed.to_vec());
    }
    let content = sequence(&fields.concat());
    // The first byte is the number of unused bits.
    let signature = element(BIT_STRING, &[vec![0], key.sign(&content)?].concat());
    Ok(sequence(&[&content, algorithm, &signature].concat()))
}
