//! Reports the DNS server's state to `cluster health` and `region list`: its city database, the regions' locations, and the
//! records that the parent zone needs.

use super::Server;
use super::geo::FileError;
use super::view::{Service, View};
use pontoon_findings::Kind;
use pontoon_proto::admin as pb;
use pontoon_proto::peer::Warning;
use pontoon_schema::delegation;

impl Server {
    /// Whether it selects regions with a city database.
    pub fn has_database(&self) -> bool {
        self.0.geo.load().database.is_some()
    }

    /// Adds the regions' locations, and the note about the parent zone.
    pub fn describe(&self, cluster: &mut pb::Cluster) {
        let Some(view) = self.0.view.load_full() else {
            return;
        };
        for region in &mut cluster.regions {
            let location = view
                .region(&region.name)
                .and_then(|known| view.locations.get(&known.number));
            region.location = location.map(ToString::to_string).unwrap_or_default();
        }
        cluster.notes.extend(self.delegation(&view));
    }

    /// The warnings about the city database. `node` is this node's name.
    pub fn warnings(&self, node: &str) -> Vec<Warning> {
        let mut warnings = Vec::from_iter(self.file_warning(node));
        let view = self.0.view.load();
        let Some(view) = view.as_ref().filter(|view| view.database.is_some()) else {
            return warnings;
        };
        // The setting of a node that is down may be unknown.
        let unlocated = view.regions.iter().filter(|region| {
            !view.locations.contains_key(&region.number)
                && !view.offering(region.number, Service::Client).is_empty()
        });
        warnings.extend(unlocated.map(|region| Warning {
            kind: Kind::Setting.into(),
            subject: region.name.clone(),
            what: format!(
                "region {} has no location, because the city database lacks its addresses, so DNS uses it only as a fallback",
                region.name
            ),
            cure: "set dns_service.location = [LATITUDE, LONGITUDE] on its nodes, and run `pontoon node reload` on each".to_owned(),
            ..Warning::default()
        }));
        warnings
    }

    fn file_warning(&self, node: &str) -> Option<Warning> {
        let error = self.0.geo.load().error()?;
        let cure = match error {
            FileError::Compressed => "unpack it with gunzip, or with tar if it is an archive",
            FileError::Unreadable(_) => {
                "check the path, and that the node's user may read the file"
            }
            FileError::Missing | FileError::Damaged | FileError::NoCoordinates => {
                "copy a city database there, such as DB-IP's City Lite or GeoLite2 City"
            }
        };
        Some(Warning {
            kind: Kind::Setting.into(),
            what: format!(
                "node {node} can't use {} (dns_service.geo_file): {error}",
                self.0.settings.geo_file.as_ref()?.path.display()
            ),
            cure: format!("{cure}; no restart is needed"),
            ..Warning::default()
        })
    }

    /// The note with the records for the parent zone, unless `name_servers` lists the servers.
    fn delegation(&self, view: &View) -> Option<pb::Warning> {
        let zone = &self.0.settings.zone;
        let name = zone.name.to_ascii();
        let name = name.trim_end_matches('.');
        let servers = view.name_servers();
        let records = Vec::from_iter(servers.flat_map(|node| {
            let addresses = &node.endpoint(Service::Client).addresses;
            delegation::records(name, &node.name, addresses)
        }));
        (zone.servers.is_empty() && !records.is_empty()).then(|| pb::Warning {
            kind: Kind::Setting.into(),
            subject: name.to_owned(),
            what: format!("the nodes are the name servers of {name}"),
            cure: format!(
                "nothing to do if its parent zone has `{}`",
                records.join("`, `")
            ),
            ..pb::Warning::default()
        })
    }
}
