"""Certificates as a company issues them: a root, intermediates and a leaf, all made by the `openssl` command.

Example:
    root = create_root(tmp_path / "pki")
    intermediate = root.issue_intermediate("issuing-1")
    intermediate.issue_leaf("node-1", dns_names=["quiesce", "db.corp.test"]).install(tmp_path / "node-1")
"""

import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

# The arguments of `openssl genpkey` for each type of key.
KEY_TYPES = {
    "p224": "-algorithm EC -pkeyopt ec_paramgen_curve:P-224",
    "p256": "-algorithm EC -pkeyopt ec_paramgen_curve:P-256",
    "p384": "-algorithm EC -pkeyopt ec_paramgen_curve:P-384",
    "p521": "-algorithm EC -pkeyopt ec_paramgen_curve:P-521",
    "secp256k1": "-algorithm EC -pkeyopt ec_paramgen_curve:secp256k1",
    "rsa1024": "-algorithm RSA -pkeyopt rsa_keygen_bits:1024",
    "rsa2048": "-algorithm RSA -pkeyopt rsa_keygen_bits:2048",
    "rsa-pss": "-algorithm RSA-PSS -pkeyopt rsa_keygen_bits:2048",
    "ed25519": "-algorithm ED25519",
    "ed448": "-algorithm ED448",
}
_AUTHORITY_EXTENSIONS = {"basicConstraints": "critical,CA:TRUE", "keyUsage": "critical,keyCertSign,cRLSign"}
_LEAF_EXTENSIONS = {
    "basicConstraints": "critical,CA:FALSE",
    "keyUsage": "critical,digitalSignature",
    "extendedKeyUsage": "serverAuth,clientAuth",
}
# `openssl ca` is the only command of OpenSSL 3.0 that can set both ends of the validity period.
_CA_CONFIGURATION = """
[ca]
default_ca = authority
[authority]
database = index.txt
new_certs_dir = .
rand_serial = yes
default_md = default
policy = policy
[policy]
commonName = supplied
"""


@dataclass(frozen=True)
class Profile:
    """How a certificate differs from an ordinary one.

    Attributes:
        key: a name from KEY_TYPES, or the path of an existing key.
        begins, ends: the validity period, relative to now.
        extensions: lines of OpenSSL's configuration that replace the usual ones. An empty value omits the extension.
        options: further arguments of `openssl ca`, such as `-md sha1`.
    """

    key: str | Path = "p256"
    begins: timedelta = timedelta(hours=-1)
    ends: timedelta = timedelta(days=90)
    extensions: Mapping[str, str] | None = None
    options: str = ""


ORDINARY = Profile()


@dataclass(frozen=True)
class CompanyCertificate:
    """The files of one certificate and its key. A root has no `issuer`."""

    certificate: Path
    key: Path
    issuer: CompanyCertificate | None

    @property
    def root(self) -> CompanyCertificate:
        """The self-signed certificate at the end of the chain."""
        return self.issuer.root if self.issuer else self

    @property
    def intermediates(self) -> list[CompanyCertificate]:
        """The authorities between this certificate and the root, starting with its issuer."""
        return [self.issuer, *self.issuer.intermediates] if self.issuer and self.issuer.issuer else []

    def issue_intermediate(self, name: str, profile: Profile = ORDINARY) -> CompanyCertificate:
        """Issue the certificate of a subordinate authority."""
        return _issue(self.certificate.parent, name, self, _AUTHORITY_EXTENSIONS, profile)

    def issue_leaf(
        self, name: str, profile: Profile = ORDINARY, *, dns_names: Iterable[str] = ("quiesce",)
    ) -> CompanyCertificate:
        """Issue a certificate for a daemon or a proxy, valid for `dns_names`, `localhost` and 127.0.0.1."""
        names = [f"DNS:{dns_name}" for dns_name in (*dns_names, "localhost")]
        extensions = {**_LEAF_EXTENSIONS, "subjectAltName": ",".join([*names, "IP:127.0.0.1"])}
        return _issue(self.certificate.parent, name, self, extensions, profile)

    def install(
        self,
        directory: Path,
        *,
        sent: Iterable[CompanyCertificate] | None = None,
        trusted: Iterable[CompanyCertificate] | None = None,
    ) -> Path:
        """Write or replace `ca.crt`, `tls.key` and `tls.crt` in a directory, and return the directory.

        `sent` follows this certificate in `tls.crt`, and defaults to the intermediates. `trusted` is the content of
        `ca.crt`, and defaults to the root.
        """
        chain = [self, *(self.intermediates if sent is None else sent)]
        files = {
            "ca.crt": _join_certificates([self.root] if trusted is None else trusted),
            "tls.key": self.key.read_bytes(),
            "tls.crt": _join_certificates(chain),
        }
        directory.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            partial_file = directory / f"{name}.partial"
            partial_file.touch(0o600 if name == "tls.key" else 0o644)
            partial_file.write_bytes(content)
            partial_file.replace(directory / name)
        return directory


def create_root(directory: Path, name: str = "Corp Root", profile: Profile = ORDINARY) -> CompanyCertificate:
    """Create a self-signed authority. Its files, and all certificates below it, are stored in `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    return _issue(directory, name, None, _AUTHORITY_EXTENSIONS, profile)


def _run_openssl(directory: Path, *arguments: str | Path) -> None:
    """Run the `openssl` command in a directory, and fail with its output if it fails."""
    result = subprocess.run(["openssl", *arguments], cwd=directory, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def _join_certificates(certificates: Iterable[CompanyCertificate]) -> bytes:
    return b"".join(link.certificate.read_bytes() for link in certificates)


def _issue(
    parent: Path, name: str, issuer: CompanyCertificate | None, usual_extensions: Mapping[str, str], profile: Profile
) -> CompanyCertificate:
    directory = Path(tempfile.mkdtemp(dir=parent)).absolute()
    key = profile.key
    if isinstance(key, str):
        _run_openssl(directory, "genpkey", *KEY_TYPES[key].split(), "-out", "key.pem")
        key = directory / "key.pem"
    _run_openssl(directory, "req", "-new", "-key", key, "-subj", f"/CN={name}", "-out", "request.pem")

    extensions = {**usual_extensions, **(profile.extensions or {})}
    lines = [f"{extension} = {value}\n" for extension, value in extensions.items() if value]
    (directory / "extensions.cnf").write_text("".join(lines))
    (directory / "ca.cnf").write_text(_CA_CONFIGURATION)
    (directory / "index.txt").touch()

    now = datetime.now(UTC)
    arguments: list[str | Path] = ["-batch", "-notext", "-config", "ca.cnf", "-in", "request.pem", "-out", "cert.pem"]
    arguments += ["-startdate", f"{now + profile.begins:%Y%m%d%H%M%SZ}"]
    arguments += ["-enddate", f"{now + profile.ends:%Y%m%d%H%M%SZ}"]
    arguments += ["-cert", issuer.certificate, "-keyfile", issuer.key] if issuer else ["-selfsign", "-keyfile", key]
    if lines:
        # Without any extension, OpenSSL 3.0 issues a certificate of X.509 version 1.
        arguments += ["-extfile", "extensions.cnf"]
    _run_openssl(directory, "ca", *arguments, *profile.options.split())
    return CompanyCertificate(directory / "cert.pem", key, issuer)
