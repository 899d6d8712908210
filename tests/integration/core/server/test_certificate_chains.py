"""Presents chains from `openssl` to the TLS of both ports, to the token check and to `doctor`, which must all agree."""

import asyncio
import base64
import contextlib
import re
import ssl
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import jwt
import pytest
from cryptography import x509
from hypothesis import given
from hypothesis import strategies as st

from quiesce.errors import CertificateRejected, FileUnusable, NotAuthenticated
from quiesce.limits import DAEMON_TOKEN_BYTES, DAEMON_TOKEN_INTERMEDIATES
from quiesce.rpc import tls
from quiesce.text import DAY_MS, clock_ms
from quiesce_cli.terminal.doctor.handshakes import try_local_call
from quiesce_cli.terminal.doctor.host import HostedDaemon, check_certificates
from quiesce_coordinator.health.conditions import Severity
from quiesce_core.server.certificate_chains import get_common_name
from quiesce_core.server.certificates import read_daemon_expiry
from quiesce_core.server.daemon_certificate import DaemonCertificate, get_process_certificate
from quiesce_core.server.server import RpcServer
from quiesce_core.server.signed_tokens import diagnose_key_pair, sign_token, verify_token
from quiesce_core.server.tls import read_certificate_expiry
from tests.support.company_certificates import CompanyCertificate, Profile, create_root

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore:The RSA key is 1024 bits long")]

DAY = timedelta(days=1)


def set_extensions(**extensions: str) -> dict[str, Any]:
    return {"extensions": extensions}


# Changes to a certificate's Profile. The tests ask TLS whether a change makes a chain invalid.
COMMON_TRAITS: dict[str, dict[str, Any]] = {
    "expired": {"begins": -2 * DAY, "ends": -DAY},
    "future": {"begins": DAY},
    "rsa": {"key": "rsa2048"},
    "short rsa": {"key": "rsa1024"},
    "p384": {"key": "p384"},
    "p521": {"key": "p521"},
    "ed25519": {"key": "ed25519"},
    "ed448": {"key": "ed448"},
    "p224": {"key": "p224"},
    "secp256k1": {"key": "secp256k1"},
    "rsa-pss": {"key": "rsa-pss"},
    "policy": set_extensions(certificatePolicies="1.2.3.5"),
    "other policy": set_extensions(certificatePolicies="1.2.3.6"),
    "any policy": set_extensions(certificatePolicies="2.5.29.32.0"),
    "requires a policy": set_extensions(policyConstraints="requireExplicitPolicy:0"),
    "critical revocation list": set_extensions(crlDistributionPoints="critical,URI:http://corp.test/crl"),
    "sha1": {"options": "-md sha1"},
    "sha224": {"options": "-md sha224"},
    "no key usage": set_extensions(keyUsage=""),
    "no constraints": set_extensions(basicConstraints=""),
    "no key ids": set_extensions(subjectKeyIdentifier="none", authorityKeyIdentifier="none"),
    "server only": set_extensions(extendedKeyUsage="serverAuth"),
    "client only": set_extensions(extendedKeyUsage="clientAuth"),
    "any purpose": set_extensions(extendedKeyUsage="anyExtendedKeyUsage"),
    "critical purposes": set_extensions(extendedKeyUsage="critical,serverAuth,clientAuth"),
    "unknown critical extension": set_extensions(**{"1.2.3.4": "critical,ASN1:NULL"}),
    "netscape server": set_extensions(nsCertType="server"),
}
AUTHORITY_TRAITS = COMMON_TRAITS | {
    "no authority": set_extensions(basicConstraints="critical,CA:FALSE"),
    "uncritical constraints": set_extensions(basicConstraints="CA:TRUE"),
    "path length 0": set_extensions(basicConstraints="critical,CA:TRUE,pathlen:0"),
    "may not issue": set_extensions(keyUsage="digitalSignature"),
    "permits our names": set_extensions(nameConstraints="critical,permitted;DNS:quiesce,permitted;DNS:localhost"),
    "permits other names": set_extensions(nameConstraints="critical,permitted;DNS:corp.test"),
    "excludes our name": set_extensions(nameConstraints="critical,excluded;DNS:quiesce"),
    "excludes addresses": set_extensions(nameConstraints="excluded;IP:10.0.0.0/255.0.0.0"),
    "requires a policy later": set_extensions(policyConstraints="requireExplicitPolicy:2"),
    "maps the policy": set_extensions(policyMappings="1.2.3.5:1.2.3.6"),
    "inhibits mapping": set_extensions(policyConstraints="requireExplicitPolicy:0,inhibitPolicyMapping:0"),
    "inhibits any policy": set_extensions(inhibitAnyPolicy="0"),
    "version 1": set_extensions(basicConstraints="", keyUsage=""),
}
LEAF_TRAITS = COMMON_TRAITS | {
    "authority": set_extensions(basicConstraints="CA:TRUE"),
    "no purposes": set_extensions(extendedKeyUsage=""),
    "may not sign": set_extensions(keyUsage="keyEncipherment"),
    "netscape client and server": set_extensions(nsCertType="client,server"),
    "other name": set_extensions(subjectAltName="DNS:www.corp.test"),
    "longer name": set_extensions(subjectAltName="DNS:quiesce.corp.test"),
    "upper case": set_extensions(subjectAltName="DNS:QUIESCE"),
    "no address": set_extensions(subjectAltName="DNS:quiesce"),
    "no name": set_extensions(subjectAltName=""),
}
LAYOUTS = (
    "usual",
    "reversed",
    "repeated",
    "root appended",
    "stranger appended",
    "intermediates missing",
    "intermediates trusted",
    "intermediates in both",
    "only issuer trusted",
    "several roots",
    "other root",
    "other root with ours appended",
    "cross-signed",
    "both cross-signed editions",
)


@dataclass(frozen=True)
class SetUp:
    """A chain and its files. `authorities` has the traits of each authority, starting with the root."""

    authorities: Sequence[Sequence[str]] = ((), ())
    leaf: Sequence[str] = ()
    layout: str = "usual"


def build_profile(traits: Sequence[str], known_traits: Mapping[str, dict[str, Any]], issuer_key: object) -> Profile:
    profile = Profile()
    for trait in traits:
        changes = known_traits[trait]
        extensions = {**(profile.extensions or {}), **changes.get("extensions", {})}
        profile = replace(profile, **{**changes, "extensions": extensions})
    signing_key = issuer_key or profile.key
    if signing_key in ("ed25519", "ed448"):
        # These algorithms have a fixed hash function.
        return replace(profile, options="")
    return profile


def install(set_up: SetUp, directory: Path) -> Path:
    profile = build_profile(set_up.authorities[0], AUTHORITY_TRAITS, issuer_key=None)
    issuer = create_root(directory, "Root", profile)
    for number, traits in enumerate(set_up.authorities[1:]):
        profile = build_profile(traits, AUTHORITY_TRAITS, profile.key)
        issuer = issuer.issue_intermediate(f"Intermediate {number}", profile)
    leaf = issuer.issue_leaf("daemon", build_profile(set_up.leaf, LEAF_TRAITS, profile.key))
    sent, trusted = arrange_files(leaf, set_up.layout, directory)
    return leaf.install(directory / "daemon", sent=sent, trusted=trusted)


def arrange_files(
    leaf: CompanyCertificate, layout: str, directory: Path
) -> tuple[list[CompanyCertificate], list[CompanyCertificate]]:
    """Return the certificates that follow the leaf in tls.crt, and the certificates in ca.crt."""
    root = leaf.root
    chain = leaf.intermediates
    if layout == "usual":
        return chain, [root]
    issuer = leaf.issuer or root
    other_root = create_root(directory, "Other Root")
    issuer_name = f"Intermediate {len(chain) - 1}" if chain else "Root"
    cross_signed = other_root.issue_intermediate(issuer_name, Profile(key=issuer.key))
    return {
        "reversed": (chain[::-1], [root]),
        "repeated": ([*chain, *chain], [root]),
        "root appended": ([*chain, root], [root]),
        "stranger appended": ([*chain, other_root], [root]),
        "intermediates missing": ([], [root]),
        "intermediates trusted": ([], [*chain, root]),
        "intermediates in both": ([*chain, root], [root, *chain]),
        "only issuer trusted": (chain, [issuer]),
        "several roots": (chain, [other_root, root]),
        "other root": (chain, [other_root]),
        "other root with ours appended": ([*chain, root], [other_root]),
        "cross-signed": ([cross_signed], [other_root]),
        "both cross-signed editions": ([*chain, cross_signed], [other_root, root]),
    }[layout]


async def is_accepted_by_internal_port(directory: Path) -> bool:
    """Connect two daemons through a socket, with the internal port's TLS contexts."""

    async def greet(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello")
        writer.close()

    try:
        certificate = DaemonCertificate(directory)
    except FileUnusable:
        return False
    server_context = certificate.load_ssl_context(ssl.PROTOCOL_TLS_SERVER)
    client_context = certificate.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)
    async with await asyncio.start_server(greet, "127.0.0.1", ssl=server_context) as server:
        address = server.sockets[0].getsockname()
        try:
            reader, writer = await asyncio.open_connection(*address, ssl=client_context, server_hostname="quiesce")
            try:
                return await reader.read() == b"hello"
            finally:
                writer.transport.abort()
        except OSError:
            return False


async def is_accepted_by_grpc(directory: Path) -> bool:
    """Call a plain gRPC server, which answers UNIMPLEMENTED once the handshake has succeeded."""
    key_pair = ((directory / "tls.key").read_bytes(), (directory / "tls.crt").read_bytes())
    server = grpc.aio.server()
    try:
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([key_pair]))
    except RuntimeError:
        return False
    await server.start()
    credentials = grpc.ssl_channel_credentials((directory / "ca.crt").read_bytes())
    options = [("grpc.ssl_target_name_override", "quiesce"), ("grpc.enable_http_proxy", 0)]
    async with grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials, options) as channel:
        call: Any = channel.unary_unary("/any.Service/Method")
        code = await call(b"", timeout=60).code()
    await server.stop(0)
    assert code in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.UNAVAILABLE)
    return bool(code == grpc.StatusCode.UNIMPLEMENTED)


def sign(directory: Path) -> str:
    return sign_token(directory / "tls.crt", directory / "tls.key")


def explain_token_rejection(directory: Path) -> str:
    try:
        verify_token(sign(directory), (directory / "ca.crt").read_bytes())
    except (CertificateRejected, FileUnusable) as error:
        return error.message()
    return ""


def list_doctor_errors(directory: Path) -> list[str]:
    problems = check_certificates([HostedDaemon(listen="127.0.0.1:0", metrics="", certificates=directory)])
    return [problem.text for problem in problems if problem.severity is Severity.ERROR]


def check_agreement(directory: Path) -> bool:
    """Check that the token check and `doctor` agree with TLS about a daemon's files. Return whether they are valid."""
    is_valid_internally = asyncio.run(is_accepted_by_internal_port(directory))
    is_valid_for_grpc = asyncio.run(is_accepted_by_grpc(directory))
    verdicts = f"internal port: {is_valid_internally}, gRPC: {is_valid_for_grpc}"

    rejection = explain_token_rejection(directory)
    is_valid_chain = is_valid_internally and is_valid_for_grpc
    assert (not rejection) == is_valid_chain, f"{verdicts}, token: {rejection or 'accepted'}"
    errors = list_doctor_errors(directory)
    assert (not errors) == is_valid_chain, f"{verdicts}, doctor: {errors}"
    return is_valid_chain


def check_set_up(set_up: SetUp, directory: Path) -> bool:
    return check_agreement(install(set_up, directory))


SINGLE_CHANGES = {
    **{f"root: {trait}": SetUp(authorities=[[trait], []]) for trait in AUTHORITY_TRAITS},
    **{f"intermediate: {trait}": SetUp(authorities=[[], [trait]]) for trait in AUTHORITY_TRAITS},
    **{f"leaf: {trait}": SetUp(leaf=[trait]) for trait in LEAF_TRAITS},
    **{f"layout: {layout}": SetUp(authorities=[[], [], []], layout=layout) for layout in LAYOUTS},
}


@pytest.mark.long
@pytest.mark.parametrize("change", SINGLE_CHANGES)
def test_token_check_agrees_with_tls_about_each_change(change: str, tmp_path: Path) -> None:
    check_set_up(SINGLE_CHANGES[change], tmp_path)


def draw_traits(known_traits: Mapping[str, object]) -> st.SearchStrategy[list[str]]:
    # Most certificates stay ordinary, because otherwise nearly every chain would be invalid.
    return st.just([]) | st.lists(st.sampled_from(sorted(known_traits)), max_size=2)


SET_UPS = st.builds(
    SetUp,
    authorities=st.lists(draw_traits(AUTHORITY_TRAITS), min_size=1, max_size=3),
    leaf=draw_traits(LEAF_TRAITS),
    layout=st.sampled_from(LAYOUTS),
)


@pytest.mark.long
@given(SET_UPS)
def test_token_check_agrees_with_tls_about_generated_chains(set_up: SetUp) -> None:
    with tempfile.TemporaryDirectory() as directory:
        check_set_up(set_up, Path(directory))


POLICY_TRAITS = sorted(trait for trait in AUTHORITY_TRAITS if "policy" in trait or "mapping" in trait)
POLICY_LISTS = st.sampled_from(["policy", "other policy", "any policy"])
POLICY_AUTHORITIES = st.builds(
    lambda policy, traits: [policy, *traits], POLICY_LISTS, st.lists(st.sampled_from(POLICY_TRAITS))
)


@pytest.mark.long
@given(st.lists(POLICY_AUTHORITIES, min_size=2, max_size=4), POLICY_LISTS)
def test_token_check_agrees_with_tls_about_generated_policies(authorities: list[list[str]], leaf_policy: str) -> None:
    """Policies matter only in combinations, which the test of all traits rarely produces."""
    with tempfile.TemporaryDirectory() as directory:
        check_set_up(SetUp(authorities=authorities, leaf=[leaf_policy]), Path(directory))


@pytest.mark.parametrize(
    "set_up",
    [
        SetUp(authorities=[[], [], []]),
        # TLS works with these authorities, although the rules of the public web reject them.
        SetUp(authorities=[["ed25519"]]),
        SetUp(authorities=[["version 1"]], leaf=["no key ids", "no purposes"]),
        SetUp(leaf=["upper case"]),
        SetUp(authorities=[["excludes addresses"]], leaf=["no address"]),
        SetUp(authorities=[[], ["requires a policy", "any policy"]], leaf=["policy"]),
        SetUp(authorities=[[], ["requires a policy", "policy", "maps the policy"]], leaf=["other policy"]),
        SetUp(authorities=[[], ["critical revocation list"]], layout="intermediates trusted"),
    ],
    ids=[
        "two intermediates",
        "Ed25519",
        "version 1",
        "upper case",
        "no address to constrain",
        "shared policy",
        "mapped policy",
        "trusted",
    ],
)
def test_valid_chain_is_accepted(set_up: SetUp, tmp_path: Path) -> None:
    assert check_set_up(set_up, tmp_path)


def test_signature_with_pss_padding_is_accepted(tmp_path: Path) -> None:
    root = create_root(tmp_path, profile=Profile(key="rsa2048"))
    leaf = root.issue_leaf("daemon", Profile(options="-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest"))
    assert check_agreement(leaf.install(tmp_path / "daemon"))


@pytest.mark.parametrize("constraints", ["CA:TRUE", "CA:FALSE"])
def test_self_signed_daemon_certificate_is_accepted(constraints: str, tmp_path: Path) -> None:
    extensions = {"subjectAltName": "DNS:quiesce", "basicConstraints": constraints, "keyUsage": ""}
    certificate = create_root(tmp_path, "daemon", Profile(extensions=extensions))
    assert check_agreement(certificate.install(tmp_path / "daemon"))


@pytest.mark.parametrize(
    ("set_up", "cause"),
    [
        (SetUp(leaf=["other name"]), "`daemon` does not contain the DNS name `quiesce`"),
        (SetUp(leaf=["server only"]), "`daemon` lacks the extended key usage clientAuth"),
        (SetUp(authorities=[[], ["expired"]]), "the certificate authority expired at"),
        (SetUp(authorities=[[], ["no authority"]]), "the certificate authority `Intermediate 0` is not valid"),
        (SetUp(layout="intermediates missing"), "untrusted authority, `Intermediate 0`"),
        (SetUp(layout="only issuer trusted"), "ca.crt contains the intermediate `Intermediate 0`, but not its root"),
        (SetUp(leaf=["ed25519"]), "gRPC does not support this type of key"),
        (SetUp(leaf=["rsa-pss"]), "`daemon` has a key of type RSA-PSS"),
        (SetUp(authorities=[["ed448"]]), "`Root` has a key of type Ed448"),
        (SetUp(authorities=[["excludes addresses"]]), "name constraints on IP addresses in `Root`"),
        (SetUp(leaf=["critical revocation list"]), "marks crlDistributionPoints as critical"),
        (
            SetUp(authorities=[[], ["requires a policy", "policy", "inhibits any policy"]], leaf=["any policy"]),
            "the policy constraints of the certificate `Intermediate 0`",
        ),
        (
            SetUp(authorities=[[], ["requires a policy", "policy", "maps the policy"]], leaf=["policy"]),
            "the policy constraints of the certificate `Intermediate 0`",
        ),
    ],
)
def test_rejection_names_its_cause(set_up: SetUp, cause: str, tmp_path: Path) -> None:
    directory = install(set_up, tmp_path)
    assert not check_agreement(directory)
    rejection = explain_token_rejection(directory)
    assert cause in rejection
    assert "Log in" not in rejection


@pytest.mark.parametrize(
    "options", ["-md sha3-256", "-md sha512-256", "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:max"]
)
def test_signature_that_grpc_cannot_verify_is_rejected(options: str, tmp_path: Path) -> None:
    root = create_root(tmp_path, profile=Profile(key="rsa2048"))
    assert not check_agreement(root.issue_leaf("daemon", Profile(options=options)).install(tmp_path / "daemon"))


def test_trial_call_does_not_blame_a_proxy(tmp_path: Path) -> None:
    directory = install(SetUp(authorities=[["excludes addresses"]]), tmp_path)
    assert asyncio.run(try_local_call(DaemonCertificate(directory))).startswith("gRPC's TLS library rejects")


@pytest.mark.parametrize("issuer_key", ["p256", "rsa2048"])
def test_chain_in_reverse_order_is_explained(issuer_key: str, tmp_path: Path) -> None:
    intermediate = create_root(tmp_path).issue_intermediate("Issuing", Profile(key=issuer_key))
    leaf = intermediate.issue_leaf("daemon")
    directory = leaf.install(tmp_path / "daemon")
    (directory / "tls.crt").write_bytes(intermediate.certificate.read_bytes() + leaf.certificate.read_bytes())
    for load in (DaemonCertificate, sign):
        with pytest.raises(FileUnusable, match="The daemon's certificate must come first"):
            load(directory)


@pytest.mark.parametrize(("trait", "cause"), [("sha1", "signed with SHA-?1"), ("short rsa", "its key is too short")])
def test_weak_certificate_is_not_reported_as_a_mismatch(trait: str, cause: str, tmp_path: Path) -> None:
    # Some versions of OpenSSL refuse to load a weak signature. With the others, the daemon's own check reports it.
    try:
        certificate = DaemonCertificate(install(SetUp(leaf=[trait]), tmp_path))
    except FileUnusable as error:
        message = str(error)
    else:
        message = diagnose_key_pair(certificate.load_key_pair(), certificate.authorities.load_certificates())
    assert re.search(cause, message, re.IGNORECASE), message


def test_server_with_another_name_cannot_issue_a_daemon_certificate(tmp_path: Path) -> None:
    web_server = create_root(tmp_path).issue_intermediate("Issuing").issue_leaf("www", dns_names=["www.corp.test"])
    assert not check_agreement(web_server.issue_leaf("daemon").install(tmp_path / "forged"))


def test_replaced_intermediate_is_sent_without_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "RELOAD_INTERVAL_S", 0)
    root = create_root(tmp_path)
    directory = root.issue_intermediate("Old").issue_leaf("old").install(tmp_path / "daemon")
    authorities = root.certificate.read_bytes()
    certificate = DaemonCertificate(directory)
    old_token = certificate.get_signed_token()

    root.issue_intermediate("New").issue_leaf("new").install(directory)
    assert verify_token(certificate.get_signed_token(), authorities)[0] == "new"
    assert verify_token(old_token, authorities)[0] == "old"


def read_presented_name(server_context: ssl.SSLContext, client_context: ssl.SSLContext) -> str:
    """Run a mutual TLS handshake in memory, and return the common name in the server's certificate."""
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server, server_hostname="quiesce")
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server, client, server):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return get_common_name(x509.load_der_x509_certificate(client.getpeercert(binary_form=True) or b"").subject)


async def test_broken_renewal_is_not_used_until_it_is_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(tls, "RELOAD_INTERVAL_S", 0)
    root = create_root(tmp_path)
    intermediate = root.issue_intermediate("Issuing")
    directory = intermediate.issue_leaf("old", Profile(ends=DAY)).install(tmp_path / "daemon")
    monkeypatch.setenv("QUIESCE_CERTIFICATES", str(directory))
    certificate = get_process_certificate()
    assert certificate is not None
    server = RpcServer("127.0.0.1:0")
    port = await server.start([])

    async def list_names_in_use() -> set[str]:
        authorities = (directory / "ca.crt").read_bytes()
        served = await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", port))
        server_context = certificate.load_ssl_context(ssl.PROTOCOL_TLS_SERVER)
        return {
            get_common_name(x509.load_pem_x509_certificate(served.encode()).subject),
            read_presented_name(server_context, certificate.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)),
            verify_token(certificate.get_signed_token(), authorities)[0],
            read_certificate_expiry().certificate_name,
        }

    try:
        intermediate.issue_leaf("incomplete").install(directory, sent=[])
        assert await list_names_in_use() == {"old"}
        assert "untrusted authority, `Issuing`" in caplog.text

        # In a rotation, the certificate may arrive before its root.
        new_root = create_root(tmp_path, "New Root")
        new_leaf = new_root.issue_leaf("new")
        new_leaf.install(directory, trusted=[root])
        assert await list_names_in_use() == {"old"}
        new_leaf.install(directory, trusted=[root, new_root])
        assert await list_names_in_use() == {"new"}

        # Once the certificate in use is invalid too, because its root was removed, the daemon takes the new files.
        intermediate.issue_leaf("incomplete").install(directory, sent=[])
        assert read_certificate_expiry().certificate_name == "incomplete"
    finally:
        await server.stop(0)


def test_token_expires_with_its_intermediate(tmp_path: Path) -> None:
    intermediate = create_root(tmp_path).issue_intermediate("Issuing", Profile(ends=timedelta(minutes=5)))
    directory = intermediate.issue_leaf("daemon").install(tmp_path / "daemon")
    _, expires_s = verify_token(sign(directory), (directory / "ca.crt").read_bytes())
    assert expires_s * 1000 == read_daemon_expiry(directory).authority_expires_ms


def build_padded_profile(size: int) -> Profile:
    """Return the profile of a certificate that is larger by `size` bytes."""
    return Profile(extensions={"nsComment": "x" * size})


def test_largest_token_passes_the_servers_limit_for_metadata(tmp_path: Path) -> None:
    intermediate = create_root(tmp_path).issue_intermediate("Issuing", build_padded_profile(6_500))
    directory = intermediate.issue_leaf("daemon").install(tmp_path / "daemon")
    assert len(sign(directory)) > 0.9 * DAEMON_TOKEN_BYTES
    # With its default limits, gRPC would reject most of these calls, at random.
    for _ in range(5):
        assert asyncio.run(try_local_call(DaemonCertificate(directory))) == ""


def test_chain_that_is_too_large_for_a_token_works_from_the_trusted_file(tmp_path: Path) -> None:
    root = create_root(tmp_path)
    intermediate = root.issue_intermediate("Issuing", build_padded_profile(9_000))
    leaf = intermediate.issue_leaf("daemon")
    with pytest.raises(FileUnusable, match="Move the intermediates"):
        sign(leaf.install(tmp_path / "daemon"))

    directory = leaf.install(tmp_path / "daemon", trusted=[root, intermediate])
    assert explain_token_rejection(directory) == ""
    assert "intermediates" not in jwt.get_unverified_header(sign(directory))


def test_malformed_and_oversized_chains_are_refused(tmp_path: Path) -> None:
    directory = install(SetUp(), tmp_path)
    header = jwt.get_unverified_header(sign(directory))
    # The intermediates have a field of their own, so this has only the daemon's certificate.
    (encoded_leaf,) = header["x5c"]
    assert x509.load_der_x509_certificate(base64.b64decode(encoded_leaf)).subject.rfc4514_string() == "CN=daemon"

    def verify(**changes: object) -> None:
        key = jwt.Key.load((directory / "tls.key").read_bytes(), "ES256")
        token = jwt.encode({"exp": 1 << 40}, key, headers=header | changes)
        verify_token(token, (directory / "ca.crt").read_bytes())

    verify(intermediates=header["intermediates"] * DAEMON_TOKEN_INTERMEDIATES)
    with pytest.raises(NotAuthenticated, match="longer than"):
        verify(padding="x" * DAEMON_TOKEN_BYTES)
    too_many = header["intermediates"] * (DAEMON_TOKEN_INTERMEDIATES + 1)
    for intermediates in (too_many, None, 1, "text", ["text"], [1], [[]], {"a": 1}):
        with pytest.raises(NotAuthenticated, match="token is not valid"):
            verify(intermediates=intermediates)


@pytest.mark.parametrize(("lifetime", "warning_ms"), [(DAY, DAY_MS // 4), (365 * DAY, 30 * DAY_MS)])
def test_expiry_warning_scales_with_the_lifetime(lifetime: timedelta, warning_ms: int, tmp_path: Path) -> None:
    root = create_root(tmp_path, profile=Profile(ends=3_650 * DAY))
    intermediate = root.issue_intermediate("Issuing", Profile(begins=timedelta(), ends=2 * lifetime))
    leaf = intermediate.issue_leaf("daemon", Profile(begins=timedelta(), ends=lifetime))
    expiry = read_daemon_expiry(leaf.install(tmp_path / "daemon"))

    first_warning_ms = expiry.certificate_expires_ms - warning_ms
    assert not expiry.needs_new_certificate(first_warning_ms - 1)
    assert expiry.needs_new_certificate(first_warning_ms + 1)
    assert not expiry.needs_new_authority(first_warning_ms + 1)
    assert expiry.needs_new_authority(expiry.authority_expires_ms - warning_ms + 1)


def test_expiry_of_the_trusted_root_counts_although_a_renewed_one_is_sent(tmp_path: Path) -> None:
    old_root = create_root(tmp_path, profile=Profile(begins=-365 * DAY, ends=DAY))
    renewed_root = create_root(tmp_path, profile=Profile(key=old_root.key))
    directory = renewed_root.issue_leaf("daemon").install(tmp_path / "daemon", sent=[renewed_root], trusted=[old_root])
    assert read_daemon_expiry(directory).needs_new_authority(clock_ms())
