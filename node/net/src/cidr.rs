//! Parses CIDR address ranges such as `10.0.0.0/8`.

pub use ipnet::IpNet;

use std::net::IpAddr;

/// The invalid part of a CIDR range.
#[derive(Debug, PartialEq, Eq)]
pub enum CidrError {
    /// The address.
    Address,
    /// The prefix length is not a number.
    Length,
    /// The prefix is longer than the address.
    TooLong,
}

/// Parses a range, or a single address as a full-length prefix. Host bits are kept. Unlike `IpNet`'s own parser, this
/// rejects leading zeros in an address, which other programs read as octal.
///
/// # Errors
///
/// If the text is neither.
pub fn parse(text: &str) -> Result<IpNet, CidrError> {
    let (address, length) = text.split_once('/').unzip();
    let address: IpAddr = address
        .unwrap_or(text)
        .parse()
        .map_err(|_| CidrError::Address)?;
    let Some(length) = length else {
        return Ok(address.into());
    };
    let length = length.parse().map_err(|_| CidrError::Length)?;
    IpNet::new(address, length).map_err(|_| CidrError::TooLong)
}
