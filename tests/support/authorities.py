"""Creates certificates and authorities with shorter lifetimes than `quiesce certs` gives them."""

from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


def change_authority_end(directory: Path, expires: datetime) -> None:
    """Change when the authority in a directory of `quiesce certs` expires. It keeps its key."""
    change_certificate_end(directory / "ca.crt", directory, expires)


def change_certificate_end(path: Path, authority_directory: Path, expires: datetime) -> None:
    """Sign a certificate again, as if it had been issued a year before it `expires`."""
    old = x509.load_pem_x509_certificate(path.read_bytes())
    key = serialization.load_pem_private_key((authority_directory / "ca.key").read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    begins = min(old.not_valid_before_utc, expires - timedelta(days=365))
    builder = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), old.serial_number, begins, expires, list(old.extensions)
    )
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
