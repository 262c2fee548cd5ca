//! Sets and looks up the optional names of versions in the catalog. They are unique within a function.

use super::command::Reply;
use super::{Catalog, Outcome, valid};
use crate::format::ACCESS_FORMAT;
use pontoon_proto::id::{FunctionId, VersionId};
use uuid::Uuid;

impl Catalog {
    pub(super) fn rename_version(
        &mut self,
        index: u64,
        id: VersionId,
        name: &str,
        actor: &str,
    ) -> Outcome {
        self.in_format(ACCESS_FORMAT, "names of versions need")?;
        let Some(version) = self.version(id) else {
            return Err(Reply::NotFound(format!("there is no version {id}")));
        };
        valid::name("a version's name", name)?;
        // Commands take FUNCTION/NAME and NAME=WEIGHT.
        valid::ensure(
            !name.contains(['/', '=']) && Uuid::try_parse(name).is_err(),
            || "a version's name must not be a UUID, or contain / or =".to_owned(),
        )?;
        match self.version_named(version.function, name) {
            Some(other) if other == id => Ok(()),
            Some(other) => Err(Reply::Conflict(format!(
                "version {other} of the same function has this name: rename it first"
            ))),
            None => {
                self.log(index, actor, format!("rename version {id} to {name}"));
                self.records.routing.version_names.insert(id, name.into());
                Ok(())
            }
        }
    }

    /// The name of a version, if it has one.
    pub fn version_name(&self, id: VersionId) -> Option<&str> {
        self.records
            .routing
            .version_names
            .get(&id)
            .map(AsRef::as_ref)
    }

    /// The version of a function with this name.
    pub fn version_named(&self, function: FunctionId, name: &str) -> Option<VersionId> {
        self.versions_of(function)
            .map(|version| version.id)
            .find(|id| self.version_name(*id) == Some(name))
    }
}
