//! Parses DNS queries. Does no I/O.
//!
//! The DNS library parses names. The records after the question are parsed here, because only OPT (RFC 6891) matters,
//! and its client subnet option (RFC 7871) needs stricter validation than the library's.

use crate::prefixes::Prefix;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use trust_dns_resolver::proto::op::Query;
use trust_dns_resolver::proto::rr::{Name, RecordType};
use trust_dns_resolver::proto::serialize::binary::{BinDecodable as _, BinDecoder, DecodeError};

/// The length of a message header (RFC 1035 4.1.1).
const HEAD: usize = 12;

/// The code of the EDNS Client Subnet option (RFC 7871 6).
pub(super) const SUBNET: u16 = 8;

/// The header fields that every response echoes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) id: u16,
    pub(super) opcode: u8,
    pub(super) recursion_desired: bool,
}

/// A parsed query.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) head: Header,
    pub(super) question: Query,
    pub(super) edns: Option<Edns>,
}

/// The OPT record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Edns {
    pub(super) version: u8,
    /// The largest UDP response that the client accepts, in bytes.
    pub(super) payload: u16,
    pub(super) dnssec_ok: bool,
    pub(super) subnet: Option<Subnet>,
}

/// The EDNS Client Subnet option: the client on whose behalf a resolver queries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Subnet {
    /// The raw option data. The response echoes it, except for the scope.
    pub(super) data: Vec<u8>,
    /// `None` if the resolver hides its client with a zero-length prefix.
    pub(super) client: Option<Prefix>,
}

impl Subnet {
    /// The option data for the response. The scope is the fourth byte.
    pub(super) fn scoped(&self, scope: u8) -> Vec<u8> {
        let mut data = self.data.clone();
        if let Some(byte) = data.get_mut(3) {
            *byte = scope;
        }
        data
    }
}

/// The reason why a message is not a valid query.
#[derive(Clone, Debug)]
pub(super) enum ReadError {
    /// Shorter than a header.
    Short,
    /// The message is a response. Responding to it could start an endless loop between two servers.
    Response,
    /// The opcode is not QUERY.
    Opcode(Header),
    /// The message is malformed. Includes the question if that could be parsed.
    Malformed(Header, Option<Query>),
}

/// Parses a message.
pub(super) fn read(bytes: &[u8]) -> Result<Request, ReadError> {
    let Some(head_bytes) = bytes.first_chunk::<HEAD>() else {
        return Err(ReadError::Short);
    };
    let word = |at: usize| u16::from_be_bytes([head_bytes[at], head_bytes[at + 1]]);
    let flags = head_bytes[2];
    let head = Header {
        id: word(0),
        opcode: flags >> 3 & 0xF,
        recursion_desired: flags & 1 == 1,
    };
    if flags & 0x80 != 0 {
        return Err(ReadError::Response);
    }
    if head.opcode != 0 {
        return Err(ReadError::Opcode(head));
    }
    // A query has exactly one question (RFC 9619) and no answer records.
    let [questions, answers, authorities, additionals] = [4, 6, 8, 10].map(word);
    if questions != 1 || answers != 0 {
        return Err(ReadError::Malformed(head, None));
    }
    let mut decoder = BinDecoder::new(bytes).clone(HEAD as u16);
    let Ok(question) = Query::read(&mut decoder) else {
        return Err(ReadError::Malformed(head, None));
    };
    match records(&mut decoder, authorities, additionals) {
        Ok(edns) => Ok(Request {
            head,
            question,
            edns,
        }),
        Err(_) => Err(ReadError::Malformed(head, Some(question))),
    }
}

/// A format error.
struct Broken;

impl From<DecodeError> for Broken {
    fn from(_: DecodeError) -> Self {
        Self
    }
}

/// Scans the records after the question for OPT. Each takes at least 11 bytes, so the message's length limits the loop,
/// whatever counts the header claims.
fn records(
    decoder: &mut BinDecoder<'_>,
    authorities: u16,
    additionals: u16,
) -> Result<Option<Edns>, Broken> {
    let mut edns = None;
    for number in 0..u32::from(authorities) + u32::from(additionals) {
        let name = Name::read(decoder)?;
        let kind = decoder.read_u16()?.unverified();
        let class = decoder.read_u16()?.unverified();
        let ttl = decoder.read_u32()?.unverified();
        let length = decoder.read_u16()?.unverified();
        let data = decoder.read_slice(usize::from(length))?.unverified();
        if RecordType::from(kind) != RecordType::OPT {
            continue;
        }
        // At most one OPT is allowed, with the root name, in the additional section (RFC 6891 6.1.1).
        if edns.is_some() || !name.is_root() || number < u32::from(authorities) {
            return Err(Broken);
        }
        let [_, version, flags, _] = ttl.to_be_bytes();
        edns = Some(Edns {
            version,
            payload: class,
            dnssec_ok: flags & 0x80 != 0,
            // Another version may have other options.
            subnet: match version {
                0 => subnet(data)?,
                _ => None,
            },
        });
    }
    if decoder.is_empty() {
        Ok(edns)
    } else {
        Err(Broken)
    }
}

/// Finds the client's subnet among the options.
fn subnet(mut options: &[u8]) -> Result<Option<Subnet>, Broken> {
    let mut found = None;
    while !options.is_empty() {
        let (head, rest) = options.split_first_chunk::<4>().ok_or(Broken)?;
        let [code, length] = [[head[0], head[1]], [head[2], head[3]]].map(u16::from_be_bytes);
        let (data, rest) = rest.split_at_checked(usize::from(length)).ok_or(Broken)?;
        options = rest;
        // Some tools send family 0 if there is no client. That counts as no option.
        if code == SUBNET && found.is_none() && data != [0; 4] {
            found = Some(Subnet {
                data: data.to_vec(),
                client: client(data)?,
            });
        }
    }
    Ok(found)
}

/// Parses the option data: family, source prefix length, scope, and the address prefix, padded with zeros (RFC 7871 6).
fn client(data: &[u8]) -> Result<Option<Prefix>, Broken> {
    let (head, address) = data.split_first_chunk::<4>().ok_or(Broken)?;
    let family = u16::from_be_bytes([head[0], head[1]]);
    let source = head[2];
    let scope = head[3];
    if scope != 0 || address.len() != usize::from(source).div_ceil(8) {
        return Err(Broken);
    }
    fn padded<const N: usize>(address: &[u8]) -> Result<[u8; N], Broken> {
        let mut all = [0; N];
        all.get_mut(..address.len())
            .ok_or(Broken)?
            .copy_from_slice(address);
        Ok(all)
    }
    let address: IpAddr = match family {
        1 => Ipv4Addr::from(padded::<4>(address)?).into(),
        2 => Ipv6Addr::from(padded::<16>(address)?).into(),
        _ => return Err(Broken),
    };
    // An IPv4-mapped address would change its family, and the prefix length would no longer fit.
    let mapped = matches!(address, IpAddr::V6(six) if six.to_ipv4_mapped().is_some());
    if mapped {
        return Ok(None);
    }
    let prefix = Prefix::of(address, source);
    let whole = Prefix::of(address, u8::MAX);
    if prefix.same_bits(whole) {
        Ok((source > 0).then_some(prefix))
    } else {
        Err(Broken)
    }
}
