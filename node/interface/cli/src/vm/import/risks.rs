//! The findings of an import that need its user's consent: lost data, a wrong copy, or a wrong network.

use pollux_api::{ApiError, CreateNic, ErrorCode};
use pollux_vm_source::description::{SourceNic, SourceVm};

use crate::{exit::CliError, output::printable};

/// The risks of a described VM, whose NICs become these.
pub(super) fn of_description(vm: &SourceVm, nics: &[(&SourceNic, &CreateNic)]) -> Vec<String> {
    let mut risks = Vec::from_iter(vm.risks.iter().cloned());
    if vm.tpm {
        risks.push("the content of its TPM, without which BitLocker needs its recovery key".to_owned());
    }
    for (old, _) in nics.iter().filter(|(old, new)| old.is_port_group && new.vlan.is_none() && new.trunk.is_none()) {
        risks.push(format!("the unknown VLAN of {:?}; add `,vlan=ID` or `,vlan=none` to its --net", old.network));
    }
    for (index, (old, new)) in nics.iter().enumerate() {
        let is_merged = |(other_old, other): &&(&SourceNic, &CreateNic)| {
            other_old.network != old.network
                && (&other.bridge, other.vlan, &other.trunk) == (&new.bridge, new.vlan, &new.trunk)
        };
        if let Some((other, _)) = nics[..index].iter().find(is_merged) {
            risks.push(format!("the networks {:?} and {:?} would become one", other.network, old.network));
        }
    }
    risks
}

/// Refuses an import with risks that its user has not accepted.
pub(super) fn check(risks: &[String], is_accepted: bool) -> Result<(), CliError> {
    if risks.is_empty() || is_accepted {
        return Ok(());
    }
    let message = printable(&format!("the import has risks: {}", risks.join("; ")));
    let hint = "nothing was created; remove their causes, or add --accept-risks";
    Err(ApiError::new(ErrorCode::DataLossRisk, message).hint(hint).into())
}
