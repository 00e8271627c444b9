package auth

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"math"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"
)

// Role is a level of trust. Each role may do everything that the ones before it may.
type Role uint8

// Roles.
const (
	Anonymous Role = iota // has presented no credential
	User                  // acts as one user
	Host                  // a trusted mount host, which may act as any user
	Admin                 // may also administer the cluster
	Node                  // a member of the cluster
)

var roleNames = []string{"anonymous", "user", "host", "admin", "node"}

// String returns the role's name.
func (r Role) String() string { return roleNames[r] }

// ParseRole returns the role with the given name. No credential can have the role Anonymous.
func ParseRole(name string) (Role, error) {
	if i := slices.Index(roleNames, name); i > 0 {
		return Role(i), nil
	}
	return 0, fmt.Errorf("unknown role %q: want %s", name, strings.Join(roleNames[1:], ", "))
}

// Nobody is the UID and GID to which root is squashed.
const Nobody = 65534

// Identity is what a credential says about its holder. A nil *Identity is any peer of a cluster
// without authentication, and may do everything.
type Identity struct {
	Name   string
	Serial string // of the certificate, in hexadecimal
	Role   Role

	UID    uint32   // of a User
	Groups []uint32 // of a User; the first is the primary group

	// These restrict a User or a Host.
	Dir        string // absolute path of the directory that it sees as the root; empty for all
	ReadOnly   bool
	RootSquash bool // a Host may not act as UID or GID 0
}

// IsRestricted reports whether servers must check which files the holder accesses.
func (id *Identity) IsRestricted() bool {
	return id != nil && (id.Role <= User || id.Dir != "" || id.ReadOnly || id.RootSquash)
}

// Has reports whether the holder may make the requests that need role r. A restricted Host counts as
// a User, because the requests that need Host are not checked against restrictions.
func (id *Identity) Has(r Role) bool {
	return id == nil || id.Role >= r && (r <= User || !id.IsRestricted())
}

// Validate rejects restrictions that are malformed or do not apply to the role.
func (id *Identity) Validate() error {
	switch {
	case id.Role > Host && id.IsRestricted():
		return fmt.Errorf("the role %s cannot be restricted; use host or user", id.Role)
	case id.Role == User && (id.UID == 0 || len(id.Groups) == 0):
		return errors.New("the role user needs a UID other than 0, and a group")
	case id.Role != User && (id.UID != 0 || len(id.Groups) > 0):
		return errors.New("only the role user has a UID and groups")
	case id.Role == User && id.RootSquash:
		return errors.New("the role user is never root, so root squash does not apply")
	case id.UID == math.MaxUint32 || slices.Contains(id.Groups, math.MaxUint32):
		return errors.New("4294967295 is not a valid ID")
	case id.Dir != "" && (id.Dir == "/" || !path.IsAbs(id.Dir) || path.Clean(id.Dir) != id.Dir):
		return fmt.Errorf("%q is not a clean absolute path below /", id.Dir)
	}
	return nil
}

// uriScheme marks the subject alternative name that holds the role and restrictions.
const uriScheme = "benchfs"

// String encodes everything but the serial number as a URI, such as
// benchfs:user?gid=100&name=alice&uid=1000. It stays the same when a certificate is renewed.
func (id *Identity) String() string {
	q := url.Values{"name": {id.Name}}
	if id.Role == User {
		q.Set("uid", fmt.Sprint(id.UID))
	}
	for _, gid := range id.Groups {
		q.Add("gid", fmt.Sprint(gid))
	}
	if id.Dir != "" {
		q.Set("dir", id.Dir)
	}
	if id.ReadOnly {
		q.Set("ro", "1")
	}
	if id.RootSquash {
		q.Set("squash", "1")
	}
	return uriScheme + ":" + id.Role.String() + "?" + q.Encode()
}

// ParseIdentity is the inverse of [Identity.String]. An unknown parameter is an error, since it may be
// a restriction.
func ParseIdentity(uri string) (*Identity, error) {
	role, query, _ := strings.Cut(strings.TrimPrefix(uri, uriScheme+":"), "?")
	q, queryErr := url.ParseQuery(query)
	r, roleErr := ParseRole(role)
	id := &Identity{Role: r}
	err := cmp.Or(queryErr, roleErr)
	for key, values := range q {
		for _, value := range values {
			err = errors.Join(err, id.setParameter(key, value))
		}
	}
	err = errors.Join(err, id.Validate())
	if err != nil {
		return nil, fmt.Errorf("parse %s: %w", uri, err)
	}
	return id, nil
}

func (id *Identity) setParameter(key, value string) error {
	n, notNumber := strconv.ParseUint(value, 10, 32)
	switch {
	case key == "name":
		id.Name = value
	case key == "dir" && value != "":
		id.Dir = value
	case key == "uid" && notNumber == nil:
		id.UID = uint32(n)
	case key == "gid" && notNumber == nil:
		id.Groups = append(id.Groups, uint32(n))
	case key == "ro" && value == "1":
		id.ReadOnly = true
	case key == "squash" && value == "1":
		id.RootSquash = true
	default:
		return fmt.Errorf("invalid parameter %s=%s", key, value)
	}
	return nil
}

// readIdentity returns the identity in a certificate. One without a BenchFS URI, as from a site's own CA,
// belongs to a Node if it permits server authentication, and otherwise to a Host.
func readIdentity(c *x509.Certificate, isServer bool) (*Identity, error) {
	id := &Identity{Role: Host}
	if isServer {
		id.Role = Node
	}

	// With several roles, choosing any one could drop a restriction that the issuer intended.
	uris := slices.DeleteFunc(slices.Clone(c.URIs), func(u *url.URL) bool { return u.Scheme != uriScheme })
	if len(uris) > 1 {
		return nil, errors.New("the certificate has several roles")
	} else if len(uris) == 1 {
		var err error
		id, err = ParseIdentity(uris[0].String())
		if err != nil {
			return nil, err
		}
	}
	if id.Role == Node && !isServer {
		return nil, errors.New("a node certificate must permit server authentication")
	}
	id.Name = c.Subject.CommonName
	id.Serial = formatSerial(c)
	return id, nil
}

func formatSerial(c *x509.Certificate) string { return c.SerialNumber.Text(16) }
