//! Parses the fields of an entry in a zone file: names, numbers, strings, and the data of each
//! record type.

use std::str::FromStr;

use hickory_proto::rr::rdata::svcb::SvcParamValue;
use hickory_proto::rr::rdata::{A, AAAA, CNAME, HINFO, HTTPS, MX, NAPTR, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, RecordType};
use hickory_proto::serialize::txt::parse_ttl;

use super::lexer::{LineError, Problem, Token};

/// Maximum length of a character string in bytes.
const MAX_STRING_BYTES: usize = 255;

const SUPPORTED_TYPES: &str = "the record types are A, AAAA, CAA, CNAME, HINFO, HTTPS, MX, NAPTR, \
                               NS, PTR, SOA, SRV, SSHFP, SVCB, TLSA and TXT, and a record's name \
                               must be at the very start of its line";

/// The unread fields of an entry.
pub(super) struct Fields<'a> {
    tokens: &'a [Token<'a>],
    /// The domain that relative names are completed with.
    origin: &'a Name,
    /// The line of the last field that was read.
    line: usize,
}

impl<'a> Fields<'a> {
    pub(super) fn new(tokens: &'a [Token<'a>], origin: &'a Name, line: usize) -> Self {
        Self {
            tokens,
            origin,
            line,
        }
    }

    pub(super) fn peek(&self) -> Option<Token<'a>> {
        self.tokens.first().copied()
    }

    /// Reads a field. `expected` describes it in the error.
    pub(super) fn token(&mut self, expected: &'static str) -> Result<Token<'a>, LineError> {
        let (token, rest) = self
            .tokens
            .split_first()
            .ok_or(Problem::MissingField(expected).at(self.line))?;
        self.tokens = rest;
        self.line = token.line;
        Ok(*token)
    }

    /// Checks that all fields have been read.
    pub(super) fn finish(self) -> Result<(), LineError> {
        self.peek().map_or(Ok(()), |token| {
            Err(Problem::SurplusField(token.to_text()).at(token.line))
        })
    }

    /// Reads a domain name, which is relative to the origin unless it ends with a dot.
    pub(super) fn name(&mut self) -> Result<Name, LineError> {
        let expected = "a domain name (labels of 1 to 63 bytes, and 255 bytes in all)";
        let token = self.token("a domain name")?;
        parse_name(token.text, self.origin).ok_or_else(|| token.invalid(expected))
    }

    /// Reads a time in seconds, which may have BIND's units. It is less than 2^31 (RFC 2181,
    /// section 8).
    pub(super) fn seconds(&mut self) -> Result<u32, LineError> {
        let expected = "a time such as 300, 5m or 1d";
        let token = self.token(expected)?;
        let seconds = parse_ttl(&token.to_text())
            .ok()
            .filter(|seconds| i32::try_from(*seconds).is_ok());
        seconds.ok_or_else(|| token.invalid(expected))
    }

    /// Reads the type of a record and its data.
    pub(super) fn rdata(&mut self) -> Result<RData, LineError> {
        let type_name = self.token("a record type")?.to_text().to_ascii_uppercase();
        Ok(match RecordType::from_str(&type_name) {
            Ok(RecordType::A) => RData::A(A(self.parsed("an IPv4 address")?)),
            Ok(RecordType::AAAA) => RData::AAAA(AAAA(self.parsed("an IPv6 address")?)),
            Ok(RecordType::CNAME) => RData::CNAME(CNAME(self.name()?)),
            Ok(RecordType::NS) => RData::NS(NS(self.name()?)),
            Ok(RecordType::PTR) => RData::PTR(PTR(self.name()?)),
            Ok(RecordType::MX) => RData::MX(MX::new(self.number()?, self.name()?)),
            Ok(RecordType::SRV) => RData::SRV(SRV::new(
                self.number()?,
                self.number()?,
                self.number()?,
                self.name()?,
            )),
            Ok(RecordType::HINFO) => {
                RData::HINFO(HINFO::from_bytes(self.string()?, self.string()?))
            }
            Ok(RecordType::SOA) => self.soa()?,
            Ok(RecordType::TXT) => self.txt()?,
            Ok(RecordType::NAPTR) => self.naptr()?,
            Ok(RecordType::CAA) => self.caa()?,
            Ok(RecordType::SSHFP) => self.digest(RecordType::SSHFP, 2)?,
            Ok(RecordType::TLSA) => self.digest(RecordType::TLSA, 3)?,
            Ok(record_type @ (RecordType::SVCB | RecordType::HTTPS)) => {
                self.service_binding(record_type)?
            }
            _ => {
                let name = format!("the record type {type_name}");
                return Err(Problem::Unsupported {
                    name,
                    hint: SUPPORTED_TYPES,
                }
                .at(self.line));
            }
        })
    }

    fn parsed<T: FromStr>(&mut self, expected: &'static str) -> Result<T, LineError> {
        let token = self.token(expected)?;
        token.to_text().parse().map_err(|_| token.invalid(expected))
    }

    fn number(&mut self) -> Result<u16, LineError> {
        self.parsed("a number from 0 to 65535")
    }

    fn octet(&mut self) -> Result<u8, LineError> {
        self.parsed("a number from 0 to 255")
    }

    /// Reads a character string.
    fn string(&mut self) -> Result<Box<[u8]>, LineError> {
        let token = self.token("a string")?;
        let bytes = unescape(token.text)
            .ok_or_else(|| token.invalid("a string with valid escapes (\\X or \\DDD)"))?;
        if bytes.len() > MAX_STRING_BYTES {
            let text = "a string is longer than 255 bytes: split it into several quoted strings";
            return Err(Problem::Syntax(text).at(token.line));
        }
        Ok(bytes.into_iter().map(|(byte, _)| byte).collect())
    }

    fn soa(&mut self) -> Result<RData, LineError> {
        let primary = self.name()?;
        let mailbox = self.name()?;
        let serial = self.parsed("a serial number from 0 to 4294967295")?;
        let refresh = self.seconds()?.cast_signed();
        let retry = self.seconds()?.cast_signed();
        let expire = self.seconds()?.cast_signed();
        Ok(RData::SOA(SOA::new(
            primary,
            mailbox,
            serial,
            refresh,
            retry,
            expire,
            self.seconds()?,
        )))
    }

    fn txt(&mut self) -> Result<RData, LineError> {
        let is_generic = matches!(self.tokens, [mark, length, ..] if mark.text == br"\#" && length.text.iter().all(u8::is_ascii_digit));
        let mut strings = if is_generic {
            self.generic_strings()?
        } else {
            vec![self.string()?]
        };
        while self.peek().is_some() {
            strings.push(self.string()?);
        }
        TXT::try_new(strings.into_iter())
            .map(RData::TXT)
            .map_err(|error| self.invalid_data(error))
    }

    /// Reads character strings in the generic form `\# LENGTH HEX` (RFC 3597).
    fn generic_strings(&mut self) -> Result<Vec<Box<[u8]>>, LineError> {
        self.token("\\#")?;
        let length = usize::from(self.number()?);
        let mut digits = Vec::new();
        while self.peek().is_some() {
            let token = self.token("hexadecimal digits")?;
            for byte in token.text {
                let digit = char::from(*byte)
                    .to_digit(16)
                    .and_then(|digit| u8::try_from(digit).ok());
                digits.push(digit.ok_or_else(|| token.invalid("hexadecimal"))?);
            }
        }
        if length == 0 || digits.len() != 2 * length {
            return Err(
                self.invalid_data("the generic data is empty, or does not have the stated length")
            );
        }

        let bytes = Vec::from_iter(digits.chunks(2).map(|pair| (pair[0] << 4) | pair[1]));
        let (mut strings, mut rest) = (Vec::new(), bytes.as_slice());
        while let Some((size, after)) = rest.split_first() {
            let (string, later) = after
                .split_at_checked(usize::from(*size))
                .ok_or_else(|| self.invalid_data("the generic data ends within a string"))?;
            strings.push(string.into());
            rest = later;
        }
        Ok(strings)
    }

    fn naptr(&mut self) -> Result<RData, LineError> {
        let order = self.number()?;
        let preference = self.number()?;
        let flags = self.string()?;
        if !flags.iter().all(u8::is_ascii_alphanumeric) {
            return Err(self.invalid_data("the flags of NAPTR must be letters or digits"));
        }
        Ok(RData::NAPTR(NAPTR::new(
            order,
            preference,
            flags,
            self.string()?,
            self.string()?,
            self.name()?,
        )))
    }

    fn caa(&mut self) -> Result<RData, LineError> {
        let flags = self.octet()?;
        let tag = self.token("a tag such as issue")?;
        if !(1..=15).contains(&tag.text.len()) || !tag.text.iter().all(u8::is_ascii_alphanumeric) {
            return Err(tag.invalid("a tag such as issue"));
        }

        let value = self.string()?;
        let mut data =
            self.by_hickory(RecordType::CAA, &format!("{flags} {} value", tag.to_text()))?;
        if let RData::CAA(caa) = &mut data {
            caa.value = value.into_vec();
        }
        Ok(data)
    }

    /// Reads this many numbers, and then hexadecimal digits that may contain blanks.
    fn digest(&mut self, record_type: RecordType, numbers: usize) -> Result<RData, LineError> {
        let mut text = String::new();
        for _ in 0..numbers {
            text.push_str(&format!("{} ", self.octet()?));
        }
        loop {
            let digits = self.token("hexadecimal digits")?;
            if !digits.text.iter().all(u8::is_ascii_hexdigit) {
                return Err(digits.invalid("hexadecimal"));
            }
            text.push_str(&digits.to_text());
            if self.peek().is_none() {
                return self.by_hickory(record_type, &text);
            }
        }
    }

    /// Reads the data of SVCB or HTTPS (RFC 9460).
    fn service_binding(&mut self, record_type: RecordType) -> Result<RData, LineError> {
        let mut text = format!("{} .", self.number()?);
        let target = self.name()?;
        while self.peek().is_some() {
            let parameter = self.token("a parameter")?;
            if parameter.text.iter().any(|byte| b" \t;()\\".contains(byte)) {
                return Err(parameter
                    .invalid("a parameter without blanks, semicolons, parentheses and escapes"));
            }
            text.push(' ');
            // hickory knows the key of RFC 9461 only by its number.
            let parameter = parameter.to_text();
            text.push_str(&match parameter.split_once('=') {
                Some(("dohpath" | "mandatory", _)) => parameter.replacen("dohpath", "key7", 1),
                _ => parameter,
            });
        }

        let mut data = self.by_hickory(record_type, &text)?;
        if let RData::SVCB(binding) | RData::HTTPS(HTTPS(binding)) = &mut data {
            binding.target_name = target;
            // Files may have the parameters in any order, but messages may not.
            binding.svc_params.sort_by_key(|(key, _)| u16::from(*key));
            for (_, value) in &mut binding.svc_params {
                if let SvcParamValue::Mandatory(keys) = value {
                    keys.0.sort_by_key(|key| u16::from(*key));
                }
            }
        }
        Ok(data)
    }

    /// Lets hickory parse data that has no names, quoted blanks or escapes.
    fn by_hickory(&self, record_type: RecordType, text: &str) -> Result<RData, LineError> {
        RData::try_from_str(record_type, text).map_err(|error| self.invalid_data(error))
    }

    fn invalid_data(&self, error: impl ToString) -> LineError {
        Problem::InvalidData(error.to_string()).at(self.line)
    }
}

fn parse_name(text: &[u8], origin: &Name) -> Option<Name> {
    match text {
        b"" => return None,
        b"@" => return Some(origin.clone()),
        b"." => return Some(Name::root()),
        _ => {}
    }

    let dot = (b'.', false);
    let bytes = unescape(text)?;
    let absolute = bytes.strip_suffix(&[dot]);
    let labels = absolute.unwrap_or(&bytes).split(|byte| *byte == dot);
    let name = Name::from_labels(
        labels.map(|label| label.iter().map(|(byte, _)| *byte).collect::<Vec<u8>>()),
    )
    .ok()?;
    if absolute.is_some() {
        Some(name)
    } else {
        name.append_domain(origin).ok()
    }
}

/// Resolves `\X` and the decimal `\DDD`. Returns each byte, and whether it was escaped.
fn unescape(mut text: &[u8]) -> Option<Vec<(u8, bool)>> {
    let mut bytes = Vec::with_capacity(text.len());
    loop {
        let (byte, length) = match text {
            [] => return Some(bytes),
            [b'\\'] => return None,
            [b'\\', b'0'..=b'9', ..] => (str::from_utf8(text.get(1..4)?).ok()?.parse().ok()?, 4),
            [b'\\', byte, ..] => (*byte, 2),
            [byte, ..] => (*byte, 1),
        };
        bytes.push((byte, length > 1));
        text = &text[length..];
    }
}
