//! The standard services that gRPC's libraries and tools call beside an application's own methods (C-ANY-11, C-HLT-3).

/// The use of a standard method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StandardMethod {
    /// A tool's or an application's request for information about the server.
    Query,
    /// A stream that a library opens by itself, and keeps for as long as its connection. If a health stream fails with any
    /// status but `UNIMPLEMENTED`, the library stops using that connection.
    Background,
}

impl StandardMethod {
    pub(super) fn of(path: &str) -> Option<Self> {
        match path {
            "/grpc.health.v1.Health/Watch"
            | "/xds.service.orca.v3.OpenRcaService/StreamCoreMetrics" => Some(Self::Background),
            "/grpc.health.v1.Health/Check"
            | "/grpc.health.v1.Health/List"
            | "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
            | "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
            | "/grpc.channelz.v1.Channelz/GetTopChannels"
            | "/grpc.channelz.v1.Channelz/GetChannel"
            | "/grpc.channelz.v1.Channelz/GetSubchannel"
            | "/grpc.channelz.v1.Channelz/GetServers"
            | "/grpc.channelz.v1.Channelz/GetServer"
            | "/grpc.channelz.v1.Channelz/GetServerSockets"
            | "/grpc.channelz.v1.Channelz/GetSocket" => Some(Self::Query),
            _ => None,
        }
    }
}
