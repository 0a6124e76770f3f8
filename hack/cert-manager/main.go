// Command cert-manager runs those of cert-manager's controllers that self-signed and CA Issuers need, against the current
// context of the kubeconfig in its argument. cert-manager's own binary is a module with a replace directive, which Go
// cannot install. The webhook does not run, so only the CRDs validate the manifests.
package main

import (
	"context"
	"log"
	"os"

	"github.com/cert-manager/cert-manager/pkg/controller"

	// Each of these packages registers a controller or a kind of issuer.
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/approver"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/ca"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/selfsigned"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/issuing"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/keymanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/readiness"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/requestmanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/trigger"
	_ "github.com/cert-manager/cert-manager/pkg/controller/issuers"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/ca"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/selfsigned"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: cert-manager KUBECONFIG")
	}
	ctx := context.Background()
	factory, err := controller.NewContextFactory(ctx, controller.ContextOptions{Kubeconfig: os.Args[1]})
	if err != nil {
		log.Fatalf("cannot use the kubeconfig: %v", err)
	}
	for name, create := range controller.Known() {
		created, err := create(factory)
		if err != nil {
			log.Fatalf("cannot create the controller %s: %v", name, err)
		}
		go func() { log.Fatalf("the controller %s has ended: %v", name, created.Run(1, ctx)) }()
	}

	// An informer starts only if a controller has asked for it before.
	shared, err := factory.Build()
	if err != nil {
		log.Fatalf("cannot create the clients: %v", err)
	}
	shared.SharedInformerFactory.Start(ctx.Done())
	shared.KubeSharedInformerFactory.Start(ctx.Done())
	select {}
}
