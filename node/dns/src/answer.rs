//! Builds the response to one DNS query. Does no I/O: the view, the rotation and the message are arguments.
//!
//! | message | response | specified in |
//! | --- | --- | --- |
//! | shorter than a header, or itself a response | none | |
//! | opcode other than QUERY | NOTIMP | RFC 1035 4.1.1 |
//! | malformed | FORMERR | RFC 1035, 6891 6.1.1, 7871 7.2.1, 9619 |
//! | unknown EDNS version | BADVERS | RFC 6891 6.1.3 |
//! | another class, another zone, or a zone transfer | REFUSED | |
//! | the cluster is not known yet, or no ready node's name resolves | SERVFAIL | |
//! | the nearest region's addresses, while this node is withdrawn | SERVFAIL | O-DNS-1 |
//! | unknown name | NXDOMAIN with SOA | RFC 2308 |
//! | known name without records of that type | no records, with SOA | RFC 2308 |
//! | type ANY | HINFO | RFC 8482 4.2 |

use super::query::{self, Header, ReadError, Request, SUBNET};
use super::view::{NODES_MAX, Node, Origin, Service, View};
use super::zone::{Entry, lookup};
use crate::prefixes::Prefix;
use crate::settings::Zone;
use std::collections::BTreeSet;
use std::net::IpAddr;
use trust_dns_resolver::proto::ProtoError;
use trust_dns_resolver::proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use trust_dns_resolver::proto::rr::rdata::opt::EdnsOption;
use trust_dns_resolver::proto::rr::rdata::{A, AAAA, HINFO, NS, SOA, SRV};
use trust_dns_resolver::proto::rr::{DNSClass, Name, RData, Record, RecordType};

/// The size limit of a UDP response. It fits IPv6's minimum MTU, which avoids fragmentation (DNS flag day 2020).
pub(super) const UDP_MAX: u16 = 1_232;

/// The size limit of a UDP response to a client without EDNS (RFC 1035 4.2.1).
const UDP_PLAIN: u16 = 512;

/// The TTL of a node's own records. They don't depend on readiness, and an address changes only with a restart.
const NODE_TTL: u32 = 60;

/// The TTL of NS records.
const SERVER_TTL: u32 = 3_600;

/// Serial, refresh, retry and expire of the SOA record. They are constant: without zone transfers, serials are not
/// compared.
const SOA_NUMBERS: (u32, i32, i32, i32) = (1, 3_600, 600, 86_400);

/// The outcome of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Answered,
    NoData,
    NxDomain,
    /// The response is too long for UDP, or the source is rate-limited. The client should retry over TCP.
    Truncated,
    FormErr,
    ServFail,
    NotImp,
    Refused,
    BadVers,
}

impl Outcome {
    /// All variants, in declaration order.
    pub(crate) const ALL: [Outcome; 9] = [
        Self::Answered,
        Self::NoData,
        Self::NxDomain,
        Self::Truncated,
        Self::FormErr,
        Self::ServFail,
        Self::NotImp,
        Self::Refused,
        Self::BadVers,
    ];

    /// The label in metrics and logs.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Answered => "answered",
            Self::NoData => "nodata",
            Self::NxDomain => "nxdomain",
            Self::Truncated => "truncated",
            Self::FormErr => "formerr",
            Self::ServFail => "servfail",
            Self::NotImp => "notimp",
            Self::Refused => "refused",
            Self::BadVers => "badvers",
        }
    }

    fn code(self) -> ResponseCode {
        match self {
            Self::Answered | Self::NoData | Self::Truncated => ResponseCode::NoError,
            Self::NxDomain => ResponseCode::NXDomain,
            Self::FormErr => ResponseCode::FormErr,
            Self::ServFail => ResponseCode::ServFail,
            Self::NotImp => ResponseCode::NotImp,
            Self::Refused => ResponseCode::Refused,
            Self::BadVers => ResponseCode::BADVERS,
        }
    }
}

/// The transport on which a query arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    /// UDP from a source over its rate limit. The response is empty and truncated, so that the client retries over TCP.
    UdpLimited,
    Tcp,
}

/// An encoded response, with the details for metrics.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) bytes: Vec<u8>,
    pub(super) outcome: Outcome,
    /// `None` if the question could not be parsed.
    pub(super) question: Option<Query>,
}

/// The reason why a message gets no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dropped {
    /// It is shorter than a header.
    Short,
    /// It is itself a response.
    Response,
    /// Its source exceeds the rate limit.
    Rate,
    /// The socket's send buffer was full.
    Unsent,
    /// The response could not be encoded, which is a bug.
    Broken,
}

impl Dropped {
    /// All variants, in declaration order.
    pub(super) const ALL: [Dropped; 5] = [
        Self::Short,
        Self::Response,
        Self::Rate,
        Self::Unsent,
        Self::Broken,
    ];

    /// The label in metrics.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Short => "short",
            Self::Response => "response",
            Self::Rate => "rate",
            Self::Unsent => "unsent",
            Self::Broken => "broken",
        }
    }
}

/// Builds the response to one message. The records are rotated by `rotation`, which can be any number.
pub(super) fn answer(
    zone: &Zone,
    view: Option<&View>,
    bytes: &[u8],
    from: IpAddr,
    transport: Transport,
    rotation: usize,
) -> Result<Reply, Dropped> {
    let request = match query::read(bytes) {
        Ok(request) => request,
        Err(ReadError::Short) => return Err(Dropped::Short),
        Err(ReadError::Response) => return Err(Dropped::Response),
        Err(ReadError::Opcode(head)) => return error(head, None, Outcome::NotImp),
        Err(ReadError::Malformed(head, question)) => {
            return error(head, question, Outcome::FormErr);
        }
    };
    let mut answer = Answer {
        zone,
        rotation,
        message: empty(request.head, Some(&request.question)),
        scope: 0,
    };
    let outcome = match transport {
        Transport::UdpLimited => Outcome::Truncated,
        Transport::Udp | Transport::Tcp => answer
            .resolve(view, &request, from)
            .map_err(|_| Dropped::Broken)?,
    };
    answer.finish(outcome, request, transport)
}

/// An error response without records, for a message that could not be parsed.
fn error(head: Header, question: Option<Query>, outcome: Outcome) -> Result<Reply, Dropped> {
    let mut message = empty(head, question.as_ref());
    message.metadata.response_code = outcome.code();
    Ok(Reply {
        bytes: message.to_vec().map_err(|_| Dropped::Broken)?,
        outcome,
        question,
    })
}

fn empty(head: Header, question: Option<&Query>) -> Message {
    let mut message = Message::response(head.id, OpCode::from_u8(head.opcode));
    message.metadata.recursion_desired = head.recursion_desired;
    message.queries.extend(question.cloned());
    message
}

/// A response under construction.
struct Answer<'a> {
    zone: &'a Zone,
    rotation: usize,
    message: Message,
    /// The ECS scope: the number of bits of the client's address for which the response is valid.
    scope: u8,
}

impl Answer<'_> {
    /// Looks up the queried name and adds its records.
    fn resolve(
        &mut self,
        view: Option<&View>,
        request: &Request,
        from: IpAddr,
    ) -> Result<Outcome, ProtoError> {
        let name = request.question.name();
        let kind = request.question.query_type();
        if request.edns.as_ref().is_some_and(|edns| edns.version != 0) {
            return Ok(Outcome::BadVers);
        }
        let transfer = matches!(kind, RecordType::AXFR | RecordType::IXFR);
        let foreign = request.question.query_class() != DNSClass::IN;
        let labels = match self.zone.labels(name) {
            Some(labels) if !foreign && !transfer => labels,
            _ => return Ok(Outcome::Refused),
        };
        self.message.metadata.authoritative = true;
        let address = matches!(kind, RecordType::A | RecordType::AAAA);
        let Some(view) = view else {
            // The SOA and configured NS records need no view.
            let lists_members = kind == RecordType::NS && self.zone.servers.is_empty();
            if !labels.is_empty() || address || lists_members {
                self.message.metadata.authoritative = false;
                return Ok(Outcome::ServFail);
            }
            return self.put(&View::default(), Entry::Apex, request, Vec::new());
        };
        let entry = lookup(self.zone, view, &labels);
        let (service, region, fits) = match entry {
            Entry::Apex | Entry::FunctionHost if address => (Service::Client, None, true),
            Entry::Region(region) if address => (Service::Client, Some(region), true),
            Entry::Service(service, region) => (service, region, kind == RecordType::SRV),
            _ => return self.put(view, entry, request, Vec::new()),
        };
        let nodes = match region {
            Some(region) => vec![view.offering(region.number, service)],
            None => {
                let (origin, scope) = self.origin(view, request, from);
                if matches!(entry, Entry::Apex | Entry::FunctionHost) && view.sends_away(origin) {
                    self.message.metadata.authoritative = false;
                    return Ok(Outcome::ServFail);
                }
                self.scope = scope;
                view.nearest(origin, service)
            }
        };
        // Another server may be able to resolve those nodes, and resolvers would cache an empty response.
        if fits && nodes.iter().all(Vec::is_empty) && view.has_unresolved(service) {
            self.message.metadata.authoritative = false;
            return Ok(Outcome::ServFail);
        }
        self.put(view, entry, request, nodes)
    }

    /// Locates the query's client subnet, or else its sender. Only a subnet has a scope.
    fn origin(&self, view: &View, request: &Request, from: IpAddr) -> (Origin, u8) {
        let subnet = request.edns.as_ref().and_then(|edns| edns.subnet.as_ref());
        let client = subnet.and_then(|subnet| subnet.client);
        let (origin, scope) = view.origin(
            &self.zone.prefixes,
            client.unwrap_or(Prefix::of(from, u8::MAX)),
        );
        (origin, client.map_or(0, |_| scope))
    }

    /// Adds the entry's records of the requested type.
    fn put(
        &mut self,
        view: &View,
        entry: Entry<'_>,
        request: &Request,
        nodes: Vec<Vec<&Node>>,
    ) -> Result<Outcome, ProtoError> {
        let zone = self.zone;
        let name = request.question.name();
        let kind = request.question.query_type();
        let mut records = Vec::new();
        match (entry, kind) {
            (Entry::Missing, _) => {
                self.message.add_authority(soa(zone));
                return Ok(Outcome::NxDomain);
            }
            (_, RecordType::ANY) => {
                let hinfo = HINFO::new("RFC8482".to_owned(), String::new());
                records.push(Record::from_rdata(
                    name.clone(),
                    SERVER_TTL,
                    RData::HINFO(hinfo),
                ));
            }
            (Entry::Apex, RecordType::SOA) => {
                let mut soa = soa(zone);
                soa.name = name.clone();
                records.push(soa);
            }
            (Entry::Apex, RecordType::NS) => {
                for server in zone.name_servers(view)? {
                    self.glue(view, &server);
                    let ns = RData::NS(NS(server));
                    records.push(Record::from_rdata(name.clone(), SERVER_TTL, ns));
                }
            }
            (
                Entry::Apex | Entry::FunctionHost | Entry::Region(_),
                RecordType::A | RecordType::AAAA,
            ) => {
                let nodes = nodes.into_iter().next().unwrap_or_default();
                // Nodes behind one load balancer share its addresses, and duplicates are not allowed (RFC 2181 5).
                let all = nodes
                    .iter()
                    .flat_map(|node| &node.endpoint(Service::Client).addresses);
                let all: BTreeSet<IpAddr> = all.copied().collect();
                let of_family = |address: &IpAddr| address.is_ipv4() == (kind == RecordType::A);
                let mut all: Vec<IpAddr> = all.into_iter().filter(of_family).collect();
                rotate(&mut all, self.rotation);
                all.truncate(NODES_MAX);
                records.extend(of_kind(name, zone.ttl, kind, &all));
            }
            (Entry::Node(node, service), RecordType::A | RecordType::AAAA) => {
                let addresses = &node.endpoint(service).addresses;
                records.extend(of_kind(name, NODE_TTL, kind, addresses));
            }
            (Entry::Service(service, _), RecordType::SRV) => {
                let mut left = NODES_MAX;
                for (mut nodes, priority) in nodes.into_iter().zip(0..) {
                    rotate(&mut nodes, self.rotation);
                    for node in nodes.into_iter().take(left) {
                        left -= 1;
                        records.push(self.target(name, node, service, priority)?);
                    }
                }
            }
            _ => {}
        }
        if records.is_empty() {
            self.message.add_authority(soa(zone));
            return Ok(Outcome::NoData);
        }
        self.message.add_answers(records);
        Ok(Outcome::Answered)
    }

    /// Returns a node's SRV record, and adds its addresses to the additional section (RFC 2782).
    fn target(
        &mut self,
        name: &Name,
        node: &Node,
        service: Service,
        priority: u16,
    ) -> Result<Record, ProtoError> {
        let target = self.zone.node_name(node, service)?;
        let endpoint = node.endpoint(service);
        for kind in [RecordType::A, RecordType::AAAA] {
            let records = of_kind(&target, NODE_TTL, kind, &endpoint.addresses);
            self.message.add_additionals(records);
        }
        let srv = SRV::new(priority, 1, endpoint.port, target);
        Ok(Record::from_rdata(
            name.clone(),
            self.zone.ttl,
            RData::SRV(srv),
        ))
    }

    /// Adds glue records if the name server is a node of this zone.
    fn glue(&mut self, view: &View, server: &Name) {
        let labels = self.zone.labels(server).unwrap_or_default();
        if let Entry::Node(node, service) = lookup(self.zone, view, &labels) {
            for kind in [RecordType::A, RecordType::AAAA] {
                let records = of_kind(server, NODE_TTL, kind, &node.endpoint(service).addresses);
                self.message.add_additionals(records);
            }
        }
    }

    /// Adds the OPT record and encodes the response, truncating it if it is too long.
    fn finish(
        mut self,
        outcome: Outcome,
        request: Request,
        transport: Transport,
    ) -> Result<Reply, Dropped> {
        self.message.metadata.response_code = outcome.code();
        self.message.metadata.truncation = outcome == Outcome::Truncated;
        let most = match (transport, &request.edns) {
            (Transport::Tcp, _) => usize::from(u16::MAX),
            (_, None) => usize::from(UDP_PLAIN),
            (_, Some(edns)) => usize::from(edns.payload.clamp(UDP_PLAIN, UDP_MAX)),
        };
        if let Some(edns) = &request.edns {
            let mut opt = Edns::new();
            opt.set_max_payload(UDP_MAX).set_dnssec_ok(edns.dnssec_ok);
            if let Some(subnet) = &edns.subnet {
                // Resolvers cache negative responses for all clients (RFC 7871 7.4).
                let scope = match outcome {
                    Outcome::Answered => self.scope,
                    _ => 0,
                };
                let data = subnet.scoped(scope);
                opt.options_mut().insert(EdnsOption::Unknown(SUBNET, data));
            }
            self.message.set_edns(opt);
        }
        let question = Some(request.question);
        let write = |message: &Message| message.to_vec().map_err(|_| Dropped::Broken);
        let mut bytes = write(&self.message)?;
        if bytes.len() > most && !self.message.additionals.is_empty() {
            // Additional records are optional, so omitting them doesn't set TC (RFC 2181 9).
            self.message.additionals.clear();
            bytes = write(&self.message)?;
        }
        if bytes.len() <= most {
            return Ok(Reply {
                bytes,
                outcome,
                question,
            });
        }
        // A partial record set could be mistaken for a complete one.
        Ok(Reply {
            bytes: write(&self.message.truncate())?,
            outcome: Outcome::Truncated,
            question,
        })
    }
}

/// Moves the first `by` values to the end.
fn rotate<T>(values: &mut [T], by: usize) {
    if !values.is_empty() {
        values.rotate_left(by % values.len());
    }
}

fn of_kind(name: &Name, ttl: u32, kind: RecordType, addresses: &[IpAddr]) -> Vec<Record> {
    let data = addresses.iter().filter_map(|address| match address {
        IpAddr::V4(four) if kind == RecordType::A => Some(RData::A(A(*four))),
        IpAddr::V6(six) if kind == RecordType::AAAA => Some(RData::AAAA(AAAA(*six))),
        _ => None,
    });
    data.map(|data| Record::from_rdata(name.clone(), ttl, data))
        .collect()
}

/// The zone's SOA record. Its negative-caching TTL is as short as the usual TTL, so that a recovered node is found
/// quickly.
fn soa(zone: &Zone) -> Record {
    let (serial, refresh, retry, expire) = SOA_NUMBERS;
    let primary = zone.servers.first().unwrap_or(&zone.name).clone();
    let contact = zone.contact.clone();
    let soa = SOA::new(primary, contact, serial, refresh, retry, expire, zone.ttl);
    Record::from_rdata(zone.name.clone(), zone.ttl, RData::SOA(soa))
}
