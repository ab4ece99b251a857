// Pulls and pushes with containerd's client, as docker 29 does with its containerd image store: with the image of a
// platform, it pulls the attestation that the index lists for it, and the signatures of that. Any error is fatal.
//
//	docker29 STORE HOSTS IMAGE [TARGET]
//
// pulls IMAGE for linux/amd64 into the directory STORE, and then pushes it as TARGET. HOSTS is a directory like certs.d.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"path/filepath"
	"sync"

	"github.com/containerd/containerd/v2/client"
	"github.com/containerd/containerd/v2/core/content"
	"github.com/containerd/containerd/v2/core/images"
	"github.com/containerd/containerd/v2/core/metadata"
	"github.com/containerd/containerd/v2/core/remotes"
	"github.com/containerd/containerd/v2/core/remotes/docker"
	"github.com/containerd/containerd/v2/core/remotes/docker/config"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/containerd/v2/plugins/content/local"
	oci "github.com/opencontainers/image-spec/specs-go/v1"
	"go.etcd.io/bbolt"
)

const describes = "vnd.docker.reference.digest"

type attestations struct {
	store    content.Store
	registry remotes.ReferrersFetcher
	byImage  sync.Map
}

func (a *attestations) Referrers(ctx context.Context, manifest oci.Descriptor) ([]oci.Descriptor, error) {
	if manifest.Annotations[describes] != "" {
		return a.registry.FetchReferrers(ctx, manifest.Digest)
	}
	if found, ok := a.byImage.Load(manifest.Digest.String()); ok {
		// Without its platform, which is unknown/unknown and would be filtered out.
		attestation := found.(oci.Descriptor)
		attestation.Platform = nil
		return []oci.Descriptor{attestation}, nil
	}
	if images.IsIndexType(manifest.MediaType) {
		var index oci.Index
		check(json.Unmarshal(must(content.ReadBlob(ctx, a.store, manifest)), &index))
		for _, entry := range index.Manifests {
			a.byImage.Store(entry.Annotations[describes], entry)
		}
	}
	return nil, nil
}

func main() {
	if len(os.Args) < 4 {
		log.Fatal("usage: docker29 STORE HOSTS IMAGE [TARGET]")
	}
	store, hosts, name := os.Args[1], os.Args[2], os.Args[3]
	ctx := namespaces.WithNamespace(context.Background(), "moby")
	db := metadata.NewDB(must(bbolt.Open(filepath.Join(store, "db"), 0o600, nil)), must(local.NewStore(store)), nil)
	check(db.Init(ctx))
	containerd := must(client.New("", client.WithServices(
		client.WithContentStore(db.ContentStore()),
		client.WithImageStore(metadata.NewImageStore(db)),
		client.WithLeasesService(metadata.NewLeaseManager(db)),
	)))
	options := config.HostOptions{HostDir: config.HostDirFromRoot(hosts), DefaultScheme: "http"}
	resolver := docker.NewResolver(docker.ResolverOptions{Hosts: config.ConfigureHosts(ctx, options)})
	provider := &attestations{store: db.ContentStore(), registry: must(resolver.Fetcher(ctx, name)).(remotes.ReferrersFetcher)}
	image := must(containerd.Pull(ctx, name,
		client.WithResolver(resolver), client.WithPlatform("linux/amd64"), client.WithReferrersProvider(provider)))
	for _, target := range os.Args[4:] {
		check(containerd.Push(ctx, target, image.Target(), client.WithResolver(resolver)))
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
