// Command rules checks how Tiphys rewrites AppProjects. It reads lines with a project before and after the rewrite, and
// compares with Argo CD's own functions which destinations, sync windows and service accounts both allow. Other lines
// have a glob and the result of Tiphys' matcher.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os"
	"slices"

	"github.com/argoproj/argo-cd/v3/pkg/apis/application/v1alpha1"
	"github.com/argoproj/argo-cd/v3/util/glob"
)

var (
	namespaces   = []string{"shop", "team-a", "kube-system", "argocd"}
	applications = []string{"web", "web-1", "api", "other"}
)

// line has either a glob and Tiphys' result for it, or a project on two sides.
type line struct {
	Number int `json:"number"`

	Pattern *string `json:"pattern"`
	Text    string  `json:"text"`
	Matches bool    `json:"matches"`

	Here         v1alpha1.AppProjectSpec  `json:"here"`
	There        *v1alpha1.AppProjectSpec `json:"there"`
	HereCluster  v1alpha1.Cluster         `json:"hereCluster"`
	ThereCluster v1alpha1.Cluster         `json:"thereCluster"`
}

// side is a project and the cluster for which it is evaluated.
type side struct {
	project v1alpha1.AppProject
	cluster v1alpha1.Cluster
}

func main() {
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 1<<20)
	compared, differences := 0, 0
	for lines.Scan() {
		var l line
		if err := json.Unmarshal(lines.Bytes(), &l); err != nil {
			fmt.Fprintf(os.Stderr, "rules: not a line of the program rules: %v\n", err)
			os.Exit(2)
		}
		compared++
		difference, err := l.judge()
		if err != nil {
			fmt.Fprintf(os.Stderr, "rules: %d: %v\n", l.Number, err)
			os.Exit(2)
		}
		if difference == "" {
			continue
		}
		if differences++; differences <= 10 {
			fmt.Printf("%s\n  %s\n", difference, lines.Text())
		}
	}
	if err := lines.Err(); err != nil {
		fmt.Fprintf(os.Stderr, "rules: %v\n", err)
		os.Exit(2)
	}
	fmt.Printf("rules: %d compared, %d differ from Argo CD\n", compared, differences)
	if compared == 0 || differences > 0 {
		os.Exit(1)
	}
}

func (l line) judge() (string, error) {
	if l.Pattern != nil {
		if matches := *l.Pattern == "*" || glob.Match(*l.Pattern, l.Text); matches != l.Matches {
			return fmt.Sprintf("the glob matches: %v", matches), nil
		}
		return "", nil
	}
	here := side{cluster: l.HereCluster}
	here.project.Name, here.project.Spec = "shop", l.Here
	there := side{cluster: l.ThereCluster}
	if l.There != nil {
		there.project.Spec = *l.There
	}
	for _, namespace := range namespaces {
		mine, err := here.permits(namespace)
		if err != nil {
			return "", err
		}
		theirs, err := there.permits(namespace)
		if err != nil {
			return "", err
		}
		if mine != theirs {
			return fmt.Sprintf("%s is permitted: %v, and there: %v", namespace, mine, theirs), nil
		}
		if l.There == nil {
			continue
		}
		if mine, theirs := here.account(namespace), there.account(namespace); mine != theirs {
			return fmt.Sprintf("the account for %s is %q, and there %q", namespace, mine, theirs), nil
		}
		for _, name := range applications {
			if mine, theirs := here.windows(name, namespace), there.windows(name, namespace); !slices.Equal(mine, theirs) {
				return fmt.Sprintf("windows of %s in %s: %q, and there: %q", name, namespace, mine, theirs), nil
			}
		}
	}
	return "", nil
}

func (s side) permits(namespace string) (bool, error) {
	return s.project.IsDestinationPermitted(&s.cluster, namespace, func(project string) ([]*v1alpha1.Cluster, error) {
		if s.cluster.Project == project {
			return []*v1alpha1.Cluster{&s.cluster}, nil
		}
		return nil, nil
	})
}

// windows returns the sync windows that apply to an Application. Its destination has both the cluster's name and its
// address.
func (s side) windows(name, namespace string) []string {
	app := v1alpha1.Application{}
	app.Name = name
	app.Spec.Destination = v1alpha1.ApplicationDestination{
		Name: s.cluster.Name, Server: s.cluster.Server, Namespace: namespace,
	}
	var schedules []string
	if matching := s.project.Spec.SyncWindows.Matches(&app); matching != nil {
		for _, window := range *matching {
			schedules = append(schedules, window.Kind+" "+window.Schedule)
		}
	}
	return schedules
}

// account repeats the search of Argo CD's application controller, whose function is not exported.
func (s side) account(namespace string) string {
	for _, account := range s.project.Spec.DestinationServiceAccounts {
		if glob.Match(account.Server, s.cluster.Server) && glob.Match(account.Namespace, namespace) {
			return account.DefaultServiceAccount
		}
	}
	return ""
}
